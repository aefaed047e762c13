-- Unlocks an output whose job has not enough results for a part yet.
--
-- ARGV[1]  job
-- ARGV[2]  token
-- ARGV[3]  number of results that must be in before it is looked at again, unless the job finishes
-- ARGV[4]  milliseconds after which fewer results make a part; 0 for never
--
-- Returns 1, or 0 where another replica has taken over.

run_when_full()
if not writes_output(ARGV[1], ARGV[2]) then
  return 0
end
redis.call('HSET', key('job', ARGV[1]), 'output:wanted', ARGV[3])
if ARGV[4] ~= '0' then
  redis.call('HSETNX', key('job', ARGV[1]), 'output:due', whole(now_ms() + ARGV[4]))
end
redis.call('HDEL', key('job', ARGV[1]), 'output:token')
schedule_output(ARGV[1], now_ms())
if waits_for_output(ARGV[1]) then -- neither may wait for the other
  resume_job(ARGV[1])
end
return 1
