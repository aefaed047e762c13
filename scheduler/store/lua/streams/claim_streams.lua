-- Leases streams that no scheduler holds.
--
-- ARGV[1]  milliseconds that the leases last
-- ARGV[2]  1 to take expired leases too, 0 for released ones only
-- ARGV[3]  maximum streams
--
-- Returns the hash of each, with its new token.

run_when_full()
local now, claimed = now_ms(), {}
local due = redis.call('ZRANGEBYSCORE', key('streams', 'leases'), 0, ARGV[2] == '1' and now or 0, 'LIMIT', 0, ARGV[3])
for place, stream in ipairs(due) do
  -- The time, so that no token is issued twice, even if Redis has lost data.
  redis.call('HSET', key('stream', stream), 'token', whole(now_us()), 'commits', 0)
  redis.call('ZADD', key('streams', 'leases'), now + ARGV[1], stream)
  claimed[place] = redis.call('HGETALL', key('stream', stream))
end
return claimed
