-- Counts what the queue holds, for metrics. It writes nothing.
--
-- ARGV[1]  most entries of lanes, and most tenants, that are looked at, since nobody else is served meanwhile
--
-- Returns {{tenant, model, priority, items, milliseconds since the first of their jobs was made} for each run of entries
-- that have these in common, {tenant, leased items, ...}, {tenant, bytes, ...}, {tenant, bytes in the blob store, ...},
-- bytes of all tenants, leases, dead letters, leases that ended long ago and were not taken back}. Items of entries beyond the limit are left out; where more tenants have any
-- of the others, that is left out for all of them.

-- Milliseconds after its end from which on a lease is forgotten: schedulers take them back every second, and after an
-- outage within ten.
local FORGOTTEN = 30000

local left, now, rows = tonumber(ARGV[1]), now_ms(), {}

local function count_lane(lane, model)
  local entries = redis.call('ZRANGE', key('lane', lane, model), 0, left - 1, 'WITHSCORES')
  left = left - #entries / 2
  local row
  for place = 1, #entries, 2 do
    local entry, priority = entries[place], 0 - math.floor(entries[place + 1] / PRIORITY_STEP)
    if not row or row[3] ~= priority or lane == QUARANTINE then
      -- Entries of the same priority stand in the order in which their jobs were made.
      local tenant, create = unpack(redis.call('HMGET', key('job', split(entry, ':')[1]), 'tenant', 'create'))
      row = {tenant or lane, model, priority, 0, now - (create or now)}
      rows[#rows + 1] = row
    end
    row[4] = row[4] + string.match(entry, '^.*:(%d+)$')
  end
end

local function by_tenant(name)
  return redis.call('HLEN', name) <= tonumber(ARGV[1]) and redis.call('HGETALL', name) or {}
end

local lanes = redis.call('HKEYS', key('turns'))
lanes[#lanes + 1] = QUARANTINE
for _, lane in ipairs(lanes) do
  if left <= 0 then
    break
  end
  for _, model in ipairs(redis.call('ZRANGE', key('heads', lane), 0, -1)) do
    if left > 0 then
      count_lane(lane, model)
    end
  end
end
return {
  rows, by_tenant(key('running')), by_tenant(key('bytes')), by_tenant(key('blobs', 'bytes')),
  tonumber(redis.call('HGET', key('bytes'), '*') or 0), redis.call('ZCARD', key('leases')),
  redis.call('ZCARD', key('letters')), redis.call('ZCOUNT', key('leases'), '-inf', now - FORGOTTEN),
}
