-- Cancels a job. Readers get a CANCELLED error for each missing result. A finished job is left unchanged, unless it has
-- succeeded and its output is failing and being retried.
--
-- ARGV[1]  job
--
-- Returns 1, or 0 if there is no such job.

run_when_full()
if redis.call('EXISTS', key('job', ARGV[1])) == 0 then
  return 0
end
local state, failure = unpack(redis.call('HMGET', key('job', ARGV[1]), 'state', 'output:error'))
if is_active(ARGV[1]) then
  end_early(ARGV[1], CANCELLED, '')
-- Also cancel a succeeded job whose output is failing and being retried, because clients see it as running.
elseif tonumber(state) == SUCCEEDED and failure and has_output_to_come(ARGV[1]) then
  redis.call('HSET', key('job', ARGV[1]), 'state', CANCELLED)
  publish_event('job ' .. ARGV[1])
end
return 1
