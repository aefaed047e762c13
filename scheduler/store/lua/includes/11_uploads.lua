-- Uploads.

local function is_uploading(job)
  return tonumber(redis.call('ZSCORE', key('uploads'), job) or 0) > now_ms()
end

-- Forgets how far an upload has come, since nobody will go on with it.
local function drop_progress(job)
  local progress = redis.call('GET', key('job', job, 'progress'))
  if progress then
    local upload = key('upload', split(progress, ' ')[1])
    if redis.call('GET', upload) == job then
      redis.call('DEL', upload)
    end
    redis.call('DEL', key('job', job, 'progress'))
    redis.call('SREM', key('uploads', 'broken'), job)
  end
end

-- Removes what an upload has stored so far.
local function discard(job)
  local name = key('job', job)
  redis.call('UNLINK', name .. ':items', name .. ':ids', name .. ':seen', name .. ':done', name .. ':results')
  local held = redis.call('HGET', key('uploads', 'bytes'), job)
  if held then
    local tenant, bytes, result_bytes = unpack(split(held, ':'))
    count_bytes(tenant, 0 - bytes - result_bytes)
  end
  redis.call('HDEL', key('uploads', 'bytes'), job)
  redis.call('ZREM', key('uploads'), job)
  drop_items(job)
  drop_progress(job)
end

-- Looks at a run of items before anything of them is stored. Returns why they are refused: {GONE}: some of the upload is
-- missing; {LONG}: more items than a job may have; {TENANT}, {ALL}: over that limit; {DUPLICATE, item id}. Or returns nil, the
-- items as they are stored, their bytes, and those of ids and results.
--
-- tasks  number of the job's tasks
-- at     place in ARGV of: the index of the first of these items; most items of a job; most bytes of items and results of a
--        tenant; the same over all tenants; milliseconds until the upload expires unless it goes on; how far the upload has
--        come with these items, beginning with its request id and a space, or '' where nobody will go on with it if it
--        breaks off; then, for each item, its id; the serialized item without its id; '' or the serialized status that
--        stands for its results
local function admit(tenant, tasks, at)
  local first, most, tenant_bytes, all_bytes = unpack(ARGV, at, at + 3)
  if first + (#ARGV - at - 5) / 3 > tonumber(most) then
    return {'LONG'}
  end
  local bytes, result_bytes, stored, seen = 0, 0, {}, {}
  for place = at + 6, #ARGV, 3 do
    local id, item, status = ARGV[place], ARGV[place + 1], ARGV[place + 2]
    if seen[id] then
      return {'DUPLICATE', id}
    end
    seen[id] = true
    local blob, file = blob_of(item)
    if blob and redis.call('HEXISTS', key('blobs', 'held'), 'items/' .. split(file, '/')[1]) == 0 then
      return {'GONE'}
    end
    item = status == '' and with_id(item, id) or ''
    stored[#stored + 1] = item
    bytes = bytes + #item
    result_bytes = result_bytes + #id + tasks * #status
  end
  local over = exceeded(tenant, bytes + result_bytes, tenant_bytes, all_bytes)
  if over then
    return {over}
  end
  return nil, stored, bytes, result_bytes
end

-- Stores a run of items that `admit` has let in.
local function store_items(job, tasks, at, stored)
  local name, index, ids, items = key('job', job), tonumber(ARGV[at]), {}, {}
  for number, item in ipairs(stored) do
    local place = at + 3 + 3 * number
    ids[#ids + 1] = ARGV[place]
    if ARGV[place + 2] == '' then
      items[#items + 1], items[#items + 2] = index, item
    else
      for task = 0, tasks - 1 do
        record_status(job, tasks, task, index, ARGV[place + 2])
      end
    end
    if #ids == STEP or number == #stored then -- a command for many items costs a fraction of one for each
      redis.call('RPUSH', name .. ':ids', unpack(ids))
      if #items > 0 then
        redis.call('HSET', name .. ':items', unpack(items))
      end
      ids, items = {}, {}
    end
    index = index + 1
  end
end

-- Stores a run of items of a job that is being uploaded. Returns nothing, or why not, as `admit` says it, whose arguments
-- these are; {GONE} also where the upload has expired. What is stored stays until discard.lua, publish.lua or its expiry.
local function stage(job, tenant, tasks, at)
  local first, ttl, progress = tonumber(ARGV[at]), tonumber(ARGV[at + 4]), ARGV[at + 5]
  local name = key('job', job)
  if first > 0 and not (is_uploading(job) and redis.call('LLEN', name .. ':ids') == first) then
    return {'GONE'}
  end
  local refused, stored, bytes, result_bytes = admit(tenant, tasks, at)
  if refused then
    return refused
  end
  redis.call('ZADD', key('uploads'), now_ms() + ttl, job)
  local held = split(redis.call('HGET', key('uploads', 'bytes'), job) or tenant .. ':0:0', ':')
  redis.call('HSET', key('uploads', 'bytes'), job,
    table.concat({tenant, whole(held[2] + bytes), whole(held[3] + result_bytes)}, ':'))
  count_bytes(tenant, bytes + result_bytes)
  for place = at + 6, #ARGV, 3 do
    if redis.call('SADD', name .. ':seen', ARGV[place]) == 0 then
      return {'DUPLICATE', ARGV[place]}
    end
  end
  store_items(job, tasks, at, stored)
  if progress ~= '' then
    redis.call('SET', name .. ':progress', progress)
    -- Of several uploads with one request id, somebody may go on with the one that has most.
    local upload = key('upload', split(progress, ' ')[1])
    local other = redis.call('GET', upload)
    if not other or other == job or redis.call('LLEN', key('job', other, 'ids')) <= first + #stored then
      if other and other ~= job and redis.call('SISMEMBER', key('uploads', 'broken'), other) == 1 then
        discard(other)
      end
      redis.call('SET', upload, job, 'PX', ttl + SURPLUS)
    end
  end
  for _, part in ipairs({':items', ':ids', ':seen', ':done', ':results', ':progress'}) do
    redis.call('PEXPIRE', name .. part, ttl + SURPLUS)
  end
end
