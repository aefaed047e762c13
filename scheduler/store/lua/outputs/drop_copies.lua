-- Frees space by deleting the results of succeeded jobs whose complete output also has them, in order of expiry. The
-- jobs themselves are kept. If the quota of all tenants is exceeded, other tenants' results are deleted too.
--
-- @tenant        the tenant that needs the space
-- @size          the bytes that it needs
-- @place         redis or blobs
-- @tenant_limit  the tenant's quota in that place, in bytes
-- @limit         for Redis, the quota of all tenants
--
-- Returns 1 if there is enough space now, else 0.

run_when_full()
local MAX_JOBS = 10000

local function shortage()
  if place == 'redis' then
    return exceeded(tenant, tonumber(size), tenant_limit, limit)
  end
  return (redis.call('HGET', key('blobs', 'bytes'), tenant) or 0) + size > tonumber(tenant_limit) and 'TENANT' or nil
end

local function drop(job)
  local name = key('job', job)
  local owner, state, ended, failure, bytes, request, expire = unpack(
    redis.call('HMGET', name, 'tenant', 'state', 'output:end', 'output:error', 'result_bytes', 'request', 'expire'))
  if tonumber(state) ~= SUCCEEDED or not ended or failure then
    return
  end
  if place == 'redis' and bytes == '0' or place == 'blobs' and redis.call('HEXISTS', key('blobs', 'held'), 'results/' .. job) == 0 then
    return
  end
  local last = next_position(job) - 1
  redis.call('UNLINK', name .. ':results', name .. ':segments', name .. ':ids', name .. ':window', name .. ':files')
  redis.call('ZADD', name .. ':segments', last, 'output') -- tells readers that only the output has these results
  redis.call('PEXPIREAT', name .. ':segments', expire + EXPIRY_MARGIN)
  redis.call('HSET', name, 'output:dropped', last, 'archived', last, 'result_bytes', 0)
  redis.call('ZREM', key('endings'), table.concat({job, owner, bytes, request}, ':'))
  redis.call('ZADD', key('endings'), expire, table.concat({job, owner, 0, request}, ':'))
  count_bytes(owner, 0 - bytes)
  drop_blobs('results/' .. job)
end

local function drop_while(exceeded_limit, index)
  for _, ending in ipairs(shortage() == exceeded_limit and redis.call('ZRANGE', index, 0, MAX_JOBS - 1) or {}) do
    drop(split(ending, ':')[1])
    if shortage() ~= exceeded_limit then
      return
    end
  end
end

if tonumber(size) <= math.min(tenant_limit, limit) then
  drop_while('TENANT', key('tenant', tenant, 'endings'))
  drop_while('ALL', key('endings'))
end
return shortage() and 0 or 1
