-- Notes what keeps a job's manifest from being read on. The next items take the note away.
--
-- ARGV[1]  job
-- ARGV[2]  serialized status: why
--
-- Returns 1, or 0 where the job expects no items.

local name = key('job', ARGV[1])
if redis.call('HEXISTS', name, 'expanding') == 0 then
  return 0
end
redis.call('HSET', name, 'hindrance', ARGV[2])
tell('job ' .. ARGV[1])
return 1
