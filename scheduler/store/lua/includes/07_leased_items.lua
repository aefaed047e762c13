-- Items leased to tenants.

-- Lets a tenant that was held back take turns again.
local function let_go(tenant)
  if redis.call('SREM', key('held_back'), tenant) == 1 then
    for _, model in ipairs(redis.call('ZRANGE', key('heads', tenant), 0, -1)) do
      note_head(tenant, model)
    end
    tell('work')
  end
end

-- Keeps a tenant from taking turns until some of its leased items are done.
local function hold_back(tenant)
  redis.call('SADD', key('held_back'), tenant)
  for _, model in ipairs(redis.call('ZRANGE', key('heads', tenant), 0, -1)) do
    redis.call('ZREM', key('waiting', model), tenant)
    if redis.call('EXISTS', key('waiting', model)) == 0 then
      redis.call('SREM', key('models'), model)
    end
  end
end

-- Notes that some of a tenant's leased items are done, or come back. Earlier versions have leased without a tenant.
local function count_returned(tenant, items)
  if tenant and items > 0 then
    if redis.call('HINCRBY', key('running'), tenant, 0 - items) <= 0 then
      redis.call('HDEL', key('running'), tenant)
    end
    let_go(tenant)
  end
end

-- Notes the same of a lease that goes on.
local function count_answered(token, items)
  local worker, tenant = unpack(redis.call('HMGET', key('lease', token), 'worker', 'tenant'))
  redis.call('HINCRBY', key('held', worker), token, 0 - items)
  count_returned(tenant, items)
end
