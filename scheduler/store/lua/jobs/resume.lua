-- Puts a paused job's entries back into the lanes.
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
if redis.call('HDEL', name, 'paused') == 0 then
  return 'OK'
end
local parked = redis.call('ZRANGE', name .. ':parked', 0, -1, 'WITHSCORES')
redis.call('DEL', name .. ':parked')
for place = 1, #parked, 2 do
  local lane, model, entry = unpack(split(parked[place], ' '))
  local _, task, first, count = unpack(split(entry, ':'))
  enqueue(lane, job, model, parked[place + 1], task, first, count)
end
tell('job ' .. job)
tell('work')
return 'OK'
