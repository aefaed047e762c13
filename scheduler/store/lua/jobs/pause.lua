-- Takes a job's entries out of the lanes until it is resumed. What is leased goes on.
--
-- ARGV[1]  job
--
-- Returns OK; MISSING: no such job; FINISHED.

local job = ARGV[1]
local name = key('job', job)
if redis.call('EXISTS', name) == 0 then
  return 'MISSING'
end
if not is_active(job) then
  return 'FINISHED'
end
if redis.call('HSETNX', name, 'paused', 1) == 0 then
  return 'OK'
end
for _, member in ipairs(redis.call('SMEMBERS', name .. ':entries')) do
  local lane, model, entry = unpack(split(member, ' '))
  redis.call('ZADD', name .. ':parked', redis.call('ZSCORE', key('lane', lane, model), entry), member)
  dequeue(lane, model, entry)
end
tell('job ' .. job)
return 'OK'
