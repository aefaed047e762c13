-- Schedules the blob store files of finished items for deletion, unless a dead letter refers to them.
--
-- ARGV[1]   job
-- ARGV[2..]  item indices

local job = ARGV[1]
local name = key('job', job)
local tenant, tasks = unpack(redis.call('HMGET', name, 'tenant', 'tasks'))
if not tenant then
  return 0
end
for place = 2, #ARGV do
  local index = tonumber(ARGV[place])
  local bytes, file = blob_of(redis.call('HGET', name .. ':items', index))
  local left = false
  for task = 0, tasks - 1 do
    left = left or redis.call('GETBIT', name .. ':done', index * tasks + task) == 0
  end
  if bytes and not left and redis.call('HEXISTS', key('blobs', 'letters'), file) == 0 then
    redis.call('HDEL', name .. ':items', index)
    count_blobs('items/' .. split(file, '/')[1], tenant, 0 - bytes)
    redis.call('ZADD', key('blobs', 'trash'), now_ms(), 'items/' .. file)
  end
end
return 1
