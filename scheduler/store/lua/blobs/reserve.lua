-- Makes room in the blob store for items of an upload, before they are written there. From then on the upload is known,
-- so that nobody takes what it writes for left over.
--
-- ARGV[1]  job
-- ARGV[2]  tenant
-- ARGV[3]  bytes of the items
-- ARGV[4]  most bytes of a tenant in the blob store
-- ARGV[5]  milliseconds until the upload expires unless it goes on
-- ARGV[6]  name of the folder in the blob store that the scheduler takes for that of this Redis
--
-- Returns the folder for the items; '' where Redis has another one; GONE where another upload goes on with what this one
-- has stored, and with its folder; nothing where they are too many.

local job, tenant, bytes = ARGV[1], ARGV[2], tonumber(ARGV[3])
if redis.call('GET', key('blobs', 'store')) ~= ARGV[6] then
  return ''
end
if tonumber(redis.call('HGET', key('blobs', 'bytes'), tenant) or 0) + bytes > tonumber(ARGV[4]) then
  return nil
end
local folder = redis.call('GET', key('job', job, 'folder'))
if not folder and redis.call('HEXISTS', key('blobs', 'held'), 'items/' .. job) == 1 then
  return 'GONE'
end
folder = folder or job
redis.call('SET', key('job', job, 'folder'), folder) -- without an expiry: only this names the files to a late sweep
redis.call('ZADD', key('uploads'), now_ms() + ARGV[5], job)
count_blobs('items/' .. folder, tenant, bytes)
return folder
