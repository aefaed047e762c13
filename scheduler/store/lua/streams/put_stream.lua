-- Creates a stream, or replaces its settings. Identical settings change nothing.
--
-- ARGV[1]  tenant
-- ARGV[2]  name
-- ARGV[3]  serialized Stream with the settings
-- ARGV[4]  milliseconds of retention
-- ARGV[5]  1 if it has an output, else 0
-- ARGV[6]  its uid if it may be created, else ''
-- ARGV[7]  the Outage.Cause of an update if it may be updated, else ''
-- ARGV[8]  maximum streams of the tenant
-- ARGV[9]  its feature level
--
-- Returns the stream's hash; or MISSING, EXISTS or QUOTA.

local stream = ARGV[1] .. ':' .. ARGV[2]
local name = key('stream', stream)
local before = redis.call('HGET', name, 'settings')
if before == ARGV[3] then
  return redis.call('HGETALL', name)
elseif before and ARGV[7] == '' then
  return 'EXISTS'
elseif not before then
  if ARGV[6] == '' then
    return 'MISSING'
  elseif redis.call('ZLEXCOUNT', key('streams'), '[' .. ARGV[1] .. ':', '(' .. ARGV[1] .. ';') >= tonumber(ARGV[8]) then
    return 'QUOTA'
  end
  redis.call('HSET', name, 'uid', ARGV[6], 'create', now_ms())
  redis.call('ZADD', key('streams'), 0, stream)
end
redis.call('HSET', name, 'settings', ARGV[3], 'retention', ARGV[4], 'update', now_ms())
if ARGV[5] == '1' then -- a new output begins with the next record
  redis.call('HSETNX', name, 'output:cursor', redis.call('HGET', name, 'records:id') or '0-0')
else
  redis.call('HDEL', name, 'output:cursor', 'output:status')
end
if level_offset(ARGV[9]) > 0 then
  redis.call('HSET', key('streams', 'levels'), stream, ARGV[9])
else
  redis.call('HDEL', key('streams', 'levels'), stream)
end
release_stream(stream, before and ARGV[7] or nil)
return redis.call('HGETALL', name)
