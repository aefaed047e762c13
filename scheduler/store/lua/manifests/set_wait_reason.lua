-- Records why a job's manifest or range cannot be read now. The reason is cleared when the job makes progress.
--
-- ARGV[1]  job
-- ARGV[2]  the reason, as a serialized status
--
-- Returns 1, or 0 if the job expects no more items.

local name = key('job', ARGV[1])
if redis.call('HEXISTS', name, 'expanding') == 0 then
  return 0
end
redis.call('HSET', name, 'hindrance', ARGV[2])
publish_event('job ' .. ARGV[1])
return 1
