-- Unlocks an output whose job does not have enough results for a part yet.
--
-- ARGV[1]  job
-- ARGV[2]  token
-- ARGV[3]  number of unwritten results at which the output can be claimed again, unless the job finishes or pauses for
--          its output first
-- ARGV[4]  milliseconds after which a smaller part is written anyway; 0 for never
--
-- Returns 1, or 0 if another scheduler has taken over.

run_when_full()
if not writes_output(ARGV[1], ARGV[2]) then
  return 0
end
redis.call('HSET', key('job', ARGV[1]), 'output:wanted', ARGV[3])
if ARGV[4] ~= '0' then
  redis.call('HSETNX', key('job', ARGV[1]), 'output:due', whole(now_ms() + ARGV[4]))
end
redis.call('HDEL', key('job', ARGV[1]), 'output:token', 'output:cut')
schedule_output(ARGV[1], now_ms())
if waits_for_output(ARGV[1]) then -- resume the job, or it and its output would wait for each other
  resume_job(ARGV[1])
end
return 1
