-- Deletes finished jobs, those that have expired, then before their time those that would expire first, until there is
-- room for further bytes.
--
-- ARGV[1]  tenant that needs the room
-- ARGV[2]  bytes that it needs
-- ARGV[3]  most bytes of items and results of a tenant
-- ARGV[4]  most bytes of items and results over all tenants
-- ARGV[5]  own: only jobs of this tenant; all: where the limit over all tenants is exceeded, those of others too
--
-- Returns how many jobs were deleted, and 1 where there is room now, else 0.

-- Jobs in one step.
local LIMIT = 100

if tonumber(ARGV[2]) > math.min(tonumber(ARGV[3]), tonumber(ARGV[4])) then
  return {0, 0} -- no deletion would help
end
local tenant, count = ARGV[1], forget_expired(LIMIT)
local over = exceeded(tenant, tonumber(ARGV[2]), ARGV[3], ARGV[4])
while over and count < LIMIT do
  local index = (over == 'ALL' and ARGV[5] == 'all') and key('endings') or key('tenant', tenant, 'endings')
  local ending = redis.call('ZRANGE', index, 0, 0)[1]
  if not ending then
    break
  end
  local job = split(ending, ':')[1]
  local owner, bytes, request = unpack(redis.call('HMGET', key('job', job), 'tenant', 'result_bytes', 'request'))
  if owner then
    forget(job, owner, bytes, request)
    count = count + 1
  end
  redis.call('ZREM', index, ending) -- also where the job itself was lost
  over = exceeded(tenant, tonumber(ARGV[2]), ARGV[3], ARGV[4])
end
return {count, over and 0 or 1}
