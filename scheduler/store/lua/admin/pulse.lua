-- Tells Redis's time, and whether it takes writes: whatever refuses them refuses this one, which changes nothing.
--
-- Returns {seconds, microseconds, id of the server's process or '', 1 where its memory is full, number of
-- the last job}.

local refused = redis.pcall('SET', KEYS[2], '', 'XX')
local is_full = type(refused) == 'table' and refused.err and string.find(refused.err, 'OOM ', 1, true)
if type(refused) == 'table' and refused.err and not is_full then
  return refused
end
local time = redis.call('TIME')
return {tonumber(time[1]), tonumber(time[2]), process_id(), is_full and 1 or 0,
  tonumber(redis.call('GET', key('sequence')) or 0)}
