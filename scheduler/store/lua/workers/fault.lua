-- Notes a fault of a worker's own, and sets the worker aside after several without a result in between.
--
-- ARGV[1]  worker
-- ARGV[2]  milliseconds within which faults count as one: a process that dies ends several streams, for all replicas
-- ARGV[3]  milliseconds of the first pause; each further fault doubles it
-- ARGV[4]  milliseconds of the longest pause
--
-- Returns the milliseconds for which the worker gets nothing, 0 where it is not set aside. Afterwards it gets one chunk at
-- a time (`claim.lua`), until a result is committed (`commit.lua`).

-- Faults in a row from which on a worker is set aside; one may have been an item's.
local PATIENCE = 3

local name, now = key('faults', ARGV[1]), now_ms()
local count, last = unpack(redis.call('HMGET', name, 'count', 'last'))
if last and now - last < tonumber(ARGV[2]) then
  return 0
end
count = tonumber(count or 0) + 1
redis.call('HSET', name, 'count', count, 'last', now)
redis.call('PEXPIRE', name, MEMORY)
if count < PATIENCE then
  return 0
end
local pause = math.min(ARGV[3] * 2 ^ (count - PATIENCE), tonumber(ARGV[4]))
redis.call('HSET', name, 'until', whole(now + pause))
return math.floor(pause)
