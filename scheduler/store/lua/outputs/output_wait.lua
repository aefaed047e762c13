-- Unlocks an output whose job has not enough results for a part yet.
--
-- ARGV[1]  job
-- ARGV[2]  token
-- ARGV[3]  number of results that must be in before it is looked at again, unless the job finishes
--
-- Returns 1, or 0 where another replica has taken over.

run_when_full()
if not writes_output(ARGV[1], ARGV[2]) then
  return 0
end
redis.call('HSET', key('job', ARGV[1]), 'output:wanted', ARGV[3])
redis.call('HDEL', key('job', ARGV[1]), 'output:token')
redis.call('ZADD', key('outputs'), now_ms(), ARGV[1])
return 1
