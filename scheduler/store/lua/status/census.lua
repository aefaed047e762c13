-- Counts what the queue holds, for metrics. It writes nothing.
--
-- ARGV[1]  maximum tenants; if more have a figure, it is left out for all of them
--
-- Returns {{tenant, leased items, ...}, {tenant, bytes, ...}, {tenant, bytes in the blob store, ...}, bytes of all tenants,
-- leases, dead letters, leases that ended long ago and were not taken back}.

-- Milliseconds after its end from which on a lease is forgotten: schedulers take them back every second, and after an
-- outage within ten.
local FORGOTTEN = 30000

local function by_tenant(name)
  return redis.call('HLEN', name) <= tonumber(ARGV[1]) and redis.call('HGETALL', name) or {}
end

return {
  by_tenant(key('running')), by_tenant(key('bytes')), by_tenant(key('blobs', 'bytes')),
  tonumber(redis.call('HGET', key('bytes'), '*') or 0), redis.call('ZCARD', key('leases')),
  redis.call('ZCARD', key('letters')), redis.call('ZCOUNT', key('leases'), '-inf', now_ms() - FORGOTTEN),
}
