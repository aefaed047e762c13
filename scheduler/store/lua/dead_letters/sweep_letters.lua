-- Deletes dead letters that have expired, and the oldest ones of tenants that have more than they may; LIMIT at a time.
--
-- ARGV[1]  milliseconds for which they are kept
-- ARGV[2]  most dead letters of a tenant
-- ARGV[3]  most bytes of a tenant's dead letters; the newest one stays, however large
--
-- Returns {expired, over a limit, 1 where there is more to do}.

local LIMIT = 100

local expired = redis.call('ZRANGEBYSCORE', key('letters'), '-inf', whole(now_us() - 1000 * ARGV[1]), 'LIMIT', 0, LIMIT)
for _, letter in ipairs(expired) do
  drop_letter(letter)
end

-- Returns the oldest dead letter of a tenant that has too many or too much.
local function surplus(tenant)
  local count = redis.call('ZCARD', key('tenant', tenant, 'letters'))
  local bytes = tonumber(redis.call('HGET', key('letters', 'bytes'), tenant) or 0)
  if count > 1 and (count > tonumber(ARGV[2]) or bytes > tonumber(ARGV[3])) then
    return redis.call('ZRANGE', key('tenant', tenant, 'letters'), 0, 0)[1]
  end
end

-- Only tenants that got dead letters since they were last looked at can have too many.
local dropped, tenant = 0, redis.call('SRANDMEMBER', key('letters', 'grown'))
while tenant and dropped < LIMIT do
  local letter = surplus(tenant)
  if letter then
    redis.call('ZREM', key('tenant', tenant, 'letters'), letter) -- also where the letter itself was lost
    drop_letter(letter)
    dropped = dropped + 1
  else
    redis.call('SREM', key('letters', 'grown'), tenant)
    tenant = redis.call('SRANDMEMBER', key('letters', 'grown'))
  end
end
return {#expired, dropped, (#expired == LIMIT or dropped == LIMIT) and 1 or 0}
