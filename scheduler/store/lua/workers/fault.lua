-- Records a fault of a worker. After several faults with no successful result in between, the worker gets a backoff.
--
-- ARGV[1]  worker
-- ARGV[2]  milliseconds within which faults count as one, because one crash ends several streams on every scheduler
-- ARGV[3]  initial backoff in milliseconds; each further fault doubles it
-- ARGV[4]  maximum backoff in milliseconds
--
-- Returns the backoff in milliseconds, or 0 if this fault starts none. After a backoff, the worker gets one chunk at a
-- time (`claim.lua`) until one of its items succeeds (`commit.lua`).

-- Consecutive faults at which the backoff starts. A single fault may have been caused by an item.
local PATIENCE = 3

local name, now = key('faults', ARGV[1]), now_ms()
local count, last = unpack(redis.call('HMGET', name, 'count', 'last'))
if last and now - last < tonumber(ARGV[2]) then
  return 0
end
count = tonumber(count or 0) + 1
redis.call('HSET', name, 'count', count, 'last', now)
redis.call('PEXPIRE', name, WORKER_RECORD_TTL)
if count < PATIENCE then
  return 0
end
local pause = math.min(ARGV[3] * 2 ^ (count - PATIENCE), tonumber(ARGV[4]))
redis.call('HSET', name, 'until', whole(now + pause))
return math.floor(pause)
