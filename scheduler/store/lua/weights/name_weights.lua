-- Points a tenant's name at custom weights whose files are written, or removes the name.
--
-- ARGV[1]  tenant
-- ARGV[2]  name, such as resnet18@parts
-- ARGV[3]  digest; '' to remove the name, without further arguments
-- ARGV[4]  serialized CustomWeights
-- ARGV[5]  bytes
-- ARGV[6]  folder in the blob store, which must have been registered with `schedule_weights_deletion.lua`
-- ARGV[7]  maximum bytes of the tenant's weights
-- ARGV[8]  maximum names of the tenant
--
-- Returns OK; MISSING if there is no name to remove; EXPIRED if the folder is no longer registered; or BYTES or NAMES
-- if that limit would be exceeded.

local tenant, name, digest = ARGV[1], ARGV[2], ARGV[3]
local names, trash = key('tenant', tenant, 'weights'), key('blobs', 'weights_trash')
local before = redis.call('HGET', names, name)
if digest == '' then
  if redis.call('HDEL', names, name) == 0 then
    return 'MISSING'
  end
else
  local record = key('weights', digest)
  local replaced = redis.call('HGET', record, 'folder')
  if not redis.call('ZSCORE', trash, ARGV[6]) then
    return 'EXPIRED'
  elseif not before and redis.call('HLEN', names) >= tonumber(ARGV[8]) then
    return 'NAMES'
  elseif replaced then -- the new copy replaces the old one, so that adding weights again repairs damaged files
    redis.call('ZADD', trash, now_ms(), replaced)
  elseif (redis.call('HGET', key('weights_bytes'), tenant) or 0) + ARGV[5] > tonumber(ARGV[7]) then
    return 'BYTES'
  else
    redis.call('HSET', record, 'info', ARGV[4], 'tenant', tenant, 'bytes', ARGV[5])
    redis.call('HINCRBY', key('weights_bytes'), tenant, ARGV[5])
  end
  redis.call('HSET', record, 'folder', ARGV[6])
  redis.call('HINCRBY', record, 'names', 1)
  redis.call('HSET', names, name, digest)
  redis.call('ZREM', trash, ARGV[6])
  redis.call('ZREM', key('blobs', 'unnamed_weights'), digest)
end
if before and redis.call('HINCRBY', key('weights', before), 'names', -1) <= 0 then
  redis.call('ZADD', key('blobs', 'unnamed_weights'), now_ms(), before)
end
return 'OK'
