-- The blob store.

-- Returns the bytes of an item that lies in the blob store and its file there, or nil where Redis has the item itself.
-- No serialized item begins with a 0.
local function blob_of(item)
  if item and string.byte(item) == 0 then
    local bytes, file = string.match(item, '^%z(%d+):(.+)$')
    return tonumber(bytes), file
  end
end

-- Counts bytes of a folder of the blob store, by folder and by tenant. Fewer are counted as 0 - bytes.
local function count_blobs(folder, tenant, bytes)
  local held = tonumber(split(redis.call('HGET', key('blobs', 'held'), folder) or tenant .. ':0', ':')[2])
  redis.call('HSET', key('blobs', 'held'), folder, tenant .. ':' .. whole(held + bytes))
  if redis.call('HINCRBY', key('blobs', 'bytes'), tenant, bytes) == 0 then
    redis.call('HDEL', key('blobs', 'bytes'), tenant)
  end
end

-- Has a folder of the blob store deleted; nothing happens where there is none.
local function drop_blobs(folder)
  local held = redis.call('HGET', key('blobs', 'held'), folder)
  if held then
    local tenant, bytes = unpack(split(held, ':'))
    count_blobs(folder, tenant, 0 - bytes)
    redis.call('HDEL', key('blobs', 'held'), folder)
    redis.call('ZADD', key('blobs', 'trash'), now_ms(), folder)
  end
end

-- Has the files of a job's items deleted. They are in the folder of the upload, which may have had another id.
local function drop_items(job)
  local folder = redis.call('GET', key('job', job, 'folder'))
  if folder then
    redis.call('DEL', key('job', job, 'folder'))
    if redis.call('HEXISTS', key('blobs', 'letters'), folder) == 0 then -- else it goes with the last of them
      drop_blobs('items/' .. folder)
    end
  end
end

-- Notes that a job may have a full segment of results for the blob store where a count has just passed a multiple of the
-- segment's size. Small jobs never get there.
local function note_segment(job, count, added, size)
  if math.floor(count / size) > math.floor((count - added) / size)
    and redis.call('EXISTS', key('blobs', 'store')) == 1 then
    redis.call('ZADD', key('blobs', 'due'), now_ms(), job)
  end
end
