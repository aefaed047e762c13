-- Bytes stored.

-- Counts bytes of items and results, by tenant and over all tenants. Fewer are counted as 0 - bytes: Redis takes no -0.
local function count_bytes(tenant, bytes)
  if redis.call('HINCRBY', key('bytes'), tenant, bytes) == 0 then
    redis.call('HDEL', key('bytes'), tenant)
  end
  redis.call('HINCRBY', key('bytes'), '*', bytes)
end

-- Returns which limit is exceeded where `bytes` more are stored: 'TENANT', 'ALL', or nil.
local function exceeded(tenant, bytes, tenant_limit, limit)
  local held, all = unpack(redis.call('HMGET', key('bytes'), tenant, '*'))
  if tonumber(held or 0) + bytes > tonumber(tenant_limit) then
    return 'TENANT'
  end
  return tonumber(all or 0) + bytes > tonumber(limit) and 'ALL' or nil
end
