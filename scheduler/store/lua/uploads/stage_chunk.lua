-- Stores a chunk of a video file that is being uploaded. It is deleted with the job's items.
--
-- @job
-- @tenant
-- @field         the chunk's field in the hash of the job's items
-- @previous      the field of the file's previous chunk, or '' for its first
-- @data          the chunk, or a reference to it in the blob store
-- @tenant_bytes  maximum bytes of items and results per tenant
-- @all_bytes     maximum bytes of items and results of all tenants
-- @ttl           milliseconds of inactivity after which the upload expires
--
-- Returns {OK}; {TENANT} or {ALL} if that quota would be exceeded; or {GONE} if the upload has expired or was resumed.

local items = key('job', job, 'items')
if previous ~= '' and not (is_uploading(job) and redis.call('HEXISTS', items, previous) == 1) then
  return {'GONE'}
end
local bytes = #data - redis.call('HSTRLEN', items, field) -- a resumed upload replaces the chunks of its unfinished file
local over = exceeded(tenant, bytes, tenant_bytes, all_bytes)
if over then
  return {over}
end
grow_upload(job, tenant, ttl, bytes, 0)
redis.call('HSET', items, field, data)
expire_upload_keys(job, ttl)
-- Keep the earlier files resumable, however long this one takes.
local progress = redis.call('GET', key('job', job, 'progress'))
if progress then
  redis.call('PEXPIRE', key('upload', split(progress, ' ')[1]), ttl + EXPIRY_MARGIN)
end
return {'OK'}
