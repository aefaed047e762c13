-- The beginning of every script: names of keys, time, and the steps that several scripts share.
--
-- KEYS[1]  the hash tag of all keys; the scripts make every other name from it (keys.py lists them), which a Redis
--          Cluster allows because all of them stand in its slot
-- KEYS[2]  a key that never exists: for it a cluster refuses scripts while it moves the slot (`Store.run`)
--
-- Time is Redis's own, so that the clocks of the scheduler's replicas do not matter.

-- Values of zoofleet.v1.Job.State.
local QUEUED, RUNNING, SUCCEEDED, FAILED, CANCELLED = 1, 2, 3, 4, 5
-- Values of google.rpc.Code.
local DEADLINE_EXCEEDED, ABORTED = 4, 10
-- Results that a job is taken to have at least while its items are being listed, so that a few early errors do not end
-- it.
local LEAST_EXPECTED = 1000
-- Number of lost workers from which on an item runs with no other item beside it.
local QUARANTINE_ATTEMPTS = 2
-- Names the lanes of items that must run alone, in the place of a tenant; no tenant can have this name.
local QUARANTINE = '~'
-- Scores of entries order by priority, then by job, then by task: -priority * PRIORITY_STEP + sequence * JOB_STEP + 2 *
-- task, which is exact in a double. An entry that was handed back has one less, and so goes before the rest.
local PRIORITY_STEP, JOB_STEP = 2 ^ 44, 32
-- Milliseconds after which a beat proves that a worker lives: an earlier one may have been under way when it died.
local PROOF_MS = 500
-- Milliseconds for which the ends of worker processes are remembered.
local MEMORY = 600 * 1000
-- Milliseconds for which data outlive the index entry by which a sweep unlinks them. A sweep's UNLINK frees them in the
-- background, while Redis frees what expires by itself at once, however large, and serves nobody meanwhile.
local SURPLUS = 3600 * 1000
-- Bytes of a job's bitmap that are looked at in one step.
local PAGE = 4096
-- Items that a command stores; Lua's unpack gives back some thousands of values at most.
local STEP = 256
-- Results, and bytes of results, that go to the blob store together; `archive.py` has the same.
local SEGMENT_RESULTS, SEGMENT_BYTES = 2000, 4 * 1024 * 1024

local root = KEYS[1]

-- Without a table, which would cost as much as the command that the name is for.
local function key(first, second, third)
  if third then
    return root .. ':' .. first .. ':' .. second .. ':' .. third
  end
  return second and root .. ':' .. first .. ':' .. second or root .. ':' .. first
end

local function now_us()
  local time = redis.call('TIME')
  return time[1] * 1000000 + time[2]
end

local function now_ms()
  return math.floor(now_us() / 1000)
end

-- A whole number as text; tostring would write large ones with an exponent.
local function whole(number)
  return string.format('%.0f', number)
end

-- The id of this server's process, which is another one after a failover or a restart; '' where INFO is refused.
local function process_id()
  local fields = redis.pcall('INFO', 'server')
  return type(fields) == 'string' and string.match(fields, 'run_id:(%w+)') or ''
end

-- Has Redis carry this script out although its memory is full: what keeps workers and leases, or gives room back, must
-- not be refused. Redis refuses only scripts whose first write may take room, and this one takes none.
local function run_when_full()
  redis.call('DEL', KEYS[2])
end

local function tell(message)
  redis.call('PUBLISH', key('events'), message)
end

local function split(text, separator)
  local fields = {}
  for field in string.gmatch(text, '[^' .. separator .. ']+') do
    fields[#fields + 1] = field
  end
  return fields
end

-- Errors ----------------------------------------------------------------------------------------------------------

-- Returns a serialized google.rpc.Status. The message has less than 16,384 bytes.
local function status_of(code, message)
  return string.char(8, code, 18, 128 + #message % 128, math.floor(#message / 128)) .. message
end

-- Returns the message of a google.rpc.Status that protobuf has serialized, '' where it has none.
local function message_of(status)
  local size, factor, place = 0, 1, 4
  repeat
    local byte = string.byte(status, place) or 0
    size, factor, place = size + byte % 128 * factor, factor * 128, place + 1
  until byte < 128
  return string.sub(status, place, place + size - 1)
end

-- Bytes stored -----------------------------------------------------------------------------------------------------

-- Counts bytes of items and results, by tenant and over all tenants. Fewer are counted as 0 - bytes: Redis takes no -0.
local function count_bytes(tenant, bytes)
  if redis.call('HINCRBY', key('bytes'), tenant, bytes) == 0 then
    redis.call('HDEL', key('bytes'), tenant)
  end
  redis.call('HINCRBY', key('bytes'), '*', bytes)
end

-- Returns which limit is exceeded where `bytes` more are stored: 'TENANT', 'ALL', or nil.
local function exceeded(tenant, bytes, tenant_limit, limit)
  local held, all = unpack(redis.call('HMGET', key('bytes'), tenant, '*'))
  if tonumber(held or 0) + bytes > tonumber(tenant_limit) then
    return 'TENANT'
  end
  return tonumber(all or 0) + bytes > tonumber(limit) and 'ALL' or nil
end

-- Items and their ids -----------------------------------------------------------------------------------------------

-- Bytes above which scripts touch an item no more than they must: Lua copies and hashes every string that it makes, and Redis
-- does nothing else meanwhile.
local LARGE_ITEM = 8 * 1024

-- Returns an item as it is stored, with its id in front, as protobuf's field 1: in the list of a long job's ids, one is
-- found the later the further on it stands. References to the blob store stay as they are, since schedulers of earlier
-- versions read them as well. So do large items, whose copy costs more than the search.
local function with_id(item, id)
  local size = #id < 128 and string.char(#id) or string.char(128 + #id % 128, math.floor(#id / 128))
  local field = '\10' .. size .. id
  if string.byte(item) == 0 or #field + #item > LARGE_ITEM then
    return item
  end
  return field .. item
end

-- Returns an item without its id, and the id; only the item where its id stands in the list alone.
local function without_id(item)
  if string.byte(item) ~= 10 then
    return item
  end
  local size, first = string.byte(item, 2), 3
  if size >= 128 then
    size, first = size - 128 + 128 * string.byte(item, 3), 4
  end
  return string.sub(item, first + size), string.sub(item, first, first + size - 1)
end

-- The blob store ---------------------------------------------------------------------------------------------------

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

-- Results ----------------------------------------------------------------------------------------------------------

-- Returns the name of the list with a job's item ids, and the index of the first item there. Jobs from a manifest have a
-- list of another name, with the ids of the window alone: schedulers that know of no window take no id from a wrong place.
local function ids_at(job)
  local base = redis.call('HGET', key('job', job), 'base')
  return key('job', job, base and 'window' or 'ids'), tonumber(base or 0)
end

-- Returns the id of an item, '' where it is lost.
local function id_of(job, index)
  local ids, base = ids_at(job)
  return redis.call('LINDEX', ids, index - base) or ''
end

-- Position of the last result of each job that this script has written to, which spares questions for each result.
local positions = {}

-- Returns the position of a job's next result. Those before the ones in the stream lie in the blob store.
local function next_position(job)
  positions[job] = positions[job]
    or tonumber(redis.call('HGET', key('job', job), 'archived') or 0) + redis.call('XLEN', key('job', job, 'results'))
  positions[job] = positions[job] + 1
  return positions[job]
end

-- Stores a result unless there is one: the one place that makes results exactly-once. Returns its bytes, or nil where
-- it was not stored.
local function record(job, tasks, task, index, ...)
  local done, place = key('job', job, 'done'), index * tasks + task
  if redis.call('GETBIT', done, place) == 1 then
    return nil
  end
  local results, bytes = key('job', job, 'results'), 0
  for _, field in ipairs({...}) do
    bytes = bytes + #field
  end
  -- The bit comes last: where Redis refuses the result, there is none, and the item runs again.
  redis.call('XADD', results, next_position(job) .. '-0', ...)
  redis.call('SETBIT', done, place, 1)
  return bytes
end

local function record_status(job, tasks, task, index, status)
  local place = task .. ':' .. index
  if redis.call('HEXISTS', key('job', job), 'base') == 0 then
    return record(job, tasks, task, index, 's', status, 'p', place)
  end
  -- The window may have moved on when the result is read.
  return record(job, tasks, task, index, 's', status, 'p', place, 'i', id_of(job, index))
end

-- Returns the index after `index`, whose result is in, or a later one if all results between are in.
local function skip_done(done, tasks, task, index)
  local byte = math.floor((index * tasks + task) / 8)
  local bits = redis.call('GETRANGE', done, byte, byte + PAGE - 1)
  local open = string.find(bits, '[^\255]') or #bits + 1
  return math.max(index + 1, math.ceil(((byte + open - 1) * 8 - task) / tasks))
end

-- Returns the indices of a run's items without a result, at most `limit`, and the index after the last one looked at.
-- Items that are postponed are left out.
local function pending(job, tasks, task, first, count, limit)
  local done, found, index, last = key('job', job, 'done'), {}, first, first + count
  local postponed = key('job', job, 'postponed')
  postponed = redis.call('EXISTS', postponed) == 1 and postponed
  local size = math.min(math.ceil(math.min(count, limit) * tasks / 8) + 1, PAGE)
  local bits, begin, passed = '', -size, 0
  while index < last and #found < limit do
    local place = index * tasks + task
    local byte = math.floor(place / 8)
    if byte >= begin + size then
      bits, begin = redis.call('GETRANGE', done, byte, byte + size - 1), byte
    end
    if bit.band(string.byte(bits, byte - begin + 1) or 0, bit.rshift(128, place % 8)) == 0
      and not (postponed and redis.call('ZSCORE', postponed, task .. ':' .. index)) then
      found[#found + 1], index, passed = index, index + 1, 0
    else
      -- Failed uploads come in runs of hundreds of thousands: those are passed over bytewise.
      passed = passed + 1
      index = passed < 8 and index + 1 or skip_done(done, tasks, task, index)
    end
  end
  return found, math.min(index, last)
end

-- Lanes and turns --------------------------------------------------------------------------------------------------

-- Returns when a tenant that has nothing waiting would have its turn, in the virtual time of fair queueing: now, or where its
-- work ended if that was later.
local function next_turn(tenant)
  return math.max(
    tonumber(redis.call('GET', key('virtual')) or 0), tonumber(redis.call('ZSCORE', key('rested'), tenant) or 0))
end

-- Begins a tenant's turn, which grows by the microseconds of device time that the tenant gets.
local function begin_turn(tenant)
  local turn = next_turn(tenant)
  redis.call('ZREM', key('rested'), tenant)
  redis.call('HSET', key('turns'), tenant, whole(turn))
  return turn
end

local function end_turn(tenant, turn)
  redis.call('HDEL', key('turns'), tenant)
  if redis.call('EXISTS', key('turns')) == 0 then
    redis.call('DEL', key('rested'), key('virtual')) -- nobody waits, so time may start over
  elseif turn > tonumber(redis.call('GET', key('virtual')) or 0) then
    redis.call('ZADD', key('rested'), whole(turn), tenant)
  end
end

-- Brings the indices of a lane up to date after its head may have changed.
local function note_head(tenant, model)
  local heads, head = key('heads', tenant), redis.call('ZRANGE', key('lane', tenant, model), 0, 0, 'WITHSCORES')
  if head[1] then
    redis.call('ZADD', heads, head[2], model)
  else
    redis.call('ZREM', heads, model)
  end
  if tenant == QUARANTINE then
    return
  end
  if head[1] then
    local turn = redis.call('HGET', key('turns'), tenant) or begin_turn(tenant)
    redis.call('ZADD', key('waiting', model), turn, tenant)
    redis.call('SADD', key('models'), model)
    return
  end
  redis.call('ZREM', key('waiting', model), tenant)
  if redis.call('EXISTS', key('waiting', model)) == 0 then
    redis.call('SREM', key('models'), model)
  end
  if redis.call('EXISTS', heads) == 0 then
    end_turn(tenant, tonumber(redis.call('HGET', key('turns'), tenant) or 0))
  end
end

-- Puts a run of items up for leasing in the lane of a tenant or in quarantine; where the job is paused, once it goes on.
local function enqueue(lane, job, model, score, task, first, count)
  local entry = table.concat({job, task, first, count}, ':')
  if redis.call('HEXISTS', key('job', job), 'paused') == 1 then
    redis.call('ZADD', key('job', job, 'parked'), score, table.concat({lane, model, entry}, ' '))
    return
  end
  redis.call('SADD', key('job', job, 'entries'), table.concat({lane, model, entry}, ' '))
  redis.call('ZADD', key('lane', lane, model), score, entry)
  note_head(lane, model)
end

local function dequeue(lane, model, entry)
  redis.call('SREM', key('job', split(entry, ':')[1], 'entries'), table.concat({lane, model, entry}, ' '))
  redis.call('ZREM', key('lane', lane, model), entry)
  note_head(lane, model)
end

-- Items leased to tenants ------------------------------------------------------------------------------------------

-- Lets a tenant that was held back take turns again.
local function let_go(tenant)
  if redis.call('SREM', key('held_back'), tenant) == 1 then
    for _, model in ipairs(redis.call('ZRANGE', key('heads', tenant), 0, -1)) do
      note_head(tenant, model)
    end
    tell('work')
  end
end

-- Keeps a tenant from taking turns until some of its leased items are done.
local function hold_back(tenant)
  redis.call('SADD', key('held_back'), tenant)
  for _, model in ipairs(redis.call('ZRANGE', key('heads', tenant), 0, -1)) do
    redis.call('ZREM', key('waiting', model), tenant)
    if redis.call('EXISTS', key('waiting', model)) == 0 then
      redis.call('SREM', key('models'), model)
    end
  end
end

-- Notes that some of a tenant's leased items are done, or come back. Earlier versions have leased without a tenant.
local function count_returned(tenant, items)
  if tenant and items > 0 then
    if redis.call('HINCRBY', key('running'), tenant, 0 - items) <= 0 then
      redis.call('HDEL', key('running'), tenant)
    end
    let_go(tenant)
  end
end

-- Notes the same of a lease that goes on.
local function count_answered(token, items)
  local worker, tenant = unpack(redis.call('HMGET', key('lease', token), 'worker', 'tenant'))
  redis.call('HINCRBY', key('held', worker), token, 0 - items)
  count_returned(tenant, items)
end

-- Leases -----------------------------------------------------------------------------------------------------------

-- Leases a run of a task's items to a process of a worker, of which `items` have no result yet. Returns the fencing token, and
-- the time in milliseconds.
local function grant(job, tenant, task, first, count, items, worker, instance, duration)
  local now = now_us()
  -- At least the time, so that no number is given twice, not even where Redis has lost data.
  local token = whole(math.max(tonumber(redis.call('GET', key('token')) or 0) + 1, now))
  now = math.floor(now / 1000)
  redis.call('SET', key('token'), token)
  redis.call('HSET', key('lease', token), 'job', job, 'task', task, 'start', first, 'count', count,
    'worker', worker, 'instance', instance, 'tenant', tenant)
  redis.call('ZADD', key('leases'), now + duration, token)
  redis.call('SADD', key('job', job, 'leases'), token)
  redis.call('HSET', key('held', worker), token, items)
  redis.call('HINCRBY', key('running'), tenant, items)
  return token, now
end

-- Returns how many items without a result a worker holds, of all replicas.
local function held_by(worker)
  local held = 0
  for _, items in ipairs(redis.call('HVALS', key('held', worker))) do
    held = held + tonumber(items)
  end
  return held
end

-- Returns the lease of a token, or nil where it is gone or, after a loss of data, is another one.
local function find_lease(token, job, task, start)
  local found = redis.call('HMGET', key('lease', token), 'job', 'task', 'start', 'count', 'worker', 'instance', 'sent',
    'postponed')
  if not found[1] or found[1] ~= job or found[2] ~= task or found[3] ~= start then
    return nil
  end
  return {
    token = token, job = job, task = tonumber(task), first = tonumber(start), count = tonumber(found[4]),
    worker = found[5], instance = found[6], sent = found[7], postponed = found[8],
  }
end

-- Returns the indices of the items that a lease has still to answer, at most `limit`. One that was postponed is not its
-- own any more, also once it runs again elsewhere.
local function unanswered(lease, tasks, limit)
  if not lease.postponed then
    return (pending(lease.job, tasks, lease.task, lease.first, lease.count, limit))
  end
  local own = {}
  for _, index in ipairs((pending(lease.job, tasks, lease.task, lease.first, lease.count, lease.count))) do
    if #own < limit and not string.find(lease.postponed, ' ' .. index .. ' ', 1, true) then
      own[#own + 1] = index
    end
  end
  return own
end

local function drop_lease(job, token)
  local worker, tenant = unpack(redis.call('HMGET', key('lease', token), 'worker', 'tenant'))
  if worker then
    local held = key('held', worker)
    local items = tonumber(redis.call('HGET', held, token) or 0)
    redis.call('HDEL', held, token)
    count_returned(tenant, items)
    if redis.call('GET', key('alone', worker)) == token then
      redis.call('DEL', key('alone', worker))
    end
  end
  redis.call('DEL', key('lease', token))
  redis.call('ZREM', key('leases'), token)
  redis.call('SREM', key('job', job, 'leases'), token)
end

-- Ends of jobs -----------------------------------------------------------------------------------------------------

local function is_active(job)
  local state = tonumber(redis.call('HGET', key('job', job), 'state') or 0)
  return state == QUEUED or state == RUNNING
end

-- Counts the items that were sent with a tenant's unfinished jobs anew, job by job, and returns how many there are: schedulers
-- that do not know of the count, as during an upgrade, leave the items of jobs that they end there.
local function recount_queued(tenant)
  local items = 0
  for _, job in ipairs(redis.call('SMEMBERS', key('tenant', tenant, 'active'))) do
    items = items + (redis.call('HGET', key('job', job), 'queued') or 0)
  end
  redis.call('HDEL', key('queued'), tenant)
  if items > 0 then
    redis.call('HSET', key('queued'), tenant, items)
  end
  return items
end

-- Lets what is left of a finished job expire once its ttl has passed from now on.
local function expire_job(job, now)
  local name = key('job', job)
  local tenant, request, ttl, result_bytes =
    unpack(redis.call('HMGET', name, 'tenant', 'request', 'ttl', 'result_bytes'))
  local expire = now + ttl
  redis.call('HSET', name, 'expire', expire)
  redis.call('ZADD', key('endings'), expire, table.concat({job, tenant, result_bytes, request}, ':'))
  redis.call('ZADD', key('tenant', tenant, 'endings'), expire, job)
  for _, ending in ipairs({
    name, name .. ':ids', name .. ':window', name .. ':done', name .. ':results', name .. ':segments',
    name .. ':parts', key('request', request),
  }) do
    redis.call('PEXPIREAT', ending, expire + SURPLUS)
  end
end

-- Whether results of a job are still to be written to its output. Until then the job is kept.
local function has_output_to_come(job)
  local rule, ended = unpack(redis.call('HMGET', key('job', job), 'output:rule', 'output:end'))
  return rule and not ended
end

-- Ends a job: its entries, leases and items go at once, and the rest expires.
--
-- added  bytes of results that were not counted yet
local function finish(job, state, added)
  local name = key('job', job)
  local tenant, bytes, tasks, queued = unpack(redis.call('HMGET', name, 'tenant', 'bytes', 'tasks', 'queued'))
  if tonumber(queued or 0) > 0 and redis.call('HINCRBY', key('queued'), tenant, 0 - queued) <= 0 then
    redis.call('HDEL', key('queued'), tenant)
  end
  for _, member in ipairs(redis.call('SMEMBERS', name .. ':entries')) do
    dequeue(unpack(split(member, ' ')))
  end
  for _, token in ipairs(redis.call('SMEMBERS', name .. ':leases')) do
    drop_lease(job, token)
  end
  for task = 0, tasks - 1 do
    redis.call('HDEL', key('skips'), job .. ':' .. task)
  end
  local now = now_ms()
  redis.call('HSET', name, 'state', state, 'end', now, 'queued', 0)
  count_bytes(tenant, added - bytes)
  redis.call('UNLINK', name .. ':items', name .. ':attempts', name .. ':parked', name .. ':retries', name .. ':postponed')
  drop_items(job)
  redis.call('HDEL', name, 'paused', 'expanding', 'reader', 'tail', 'last', 'hindrance')
  redis.call('ZREM', key('expanding'), job)
  redis.call('ZREM', key('deadlines'), job)
  redis.call('ZREM', key('postponed'), job)
  redis.call('SREM', key('tenant', tenant, 'active'), job)
  if not has_output_to_come(job) then
    expire_job(job, now)
  end
  tell('job ' .. job)
end

-- Ends a job before it is done. Results that are not in stay out; readers see an error in their place.
local function end_early(job, state, error)
  local name = key('job', job)
  local results, committed = unpack(redis.call('HMGET', name, 'results', 'committed'))
  redis.call('HSET', name, 'committed', results, 'error', error)
  redis.call('HINCRBY', name, 'errors', results - committed)
  finish(job, state, 0)
  tell('cancel ' .. job)
end

-- Ends a job whose deadline has passed.
local function end_overdue(job)
  redis.call('ZREM', key('deadlines'), job)
  if is_active(job) then
    end_early(job, FAILED, status_of(DEADLINE_EXCEEDED, 'the deadline of the job passed before this ran'))
  end
end

-- Sets the time by which a job must have ended, 0 for none.
local function set_deadline(job, deadline)
  if deadline == 0 then
    redis.call('HDEL', key('job', job), 'deadline')
    redis.call('ZREM', key('deadlines'), job)
    return
  end
  redis.call('HSET', key('job', job), 'deadline', whole(deadline))
  redis.call('ZADD', key('deadlines'), whole(deadline), job)
  if deadline <= now_ms() then
    end_overdue(job)
  end
end

-- Ends a job where more of its results are errors than it allows.
--
-- latest  serialized status of the last error, or nil where there was none since the last call
local function check_errors(job, latest)
  local name = key('job', job)
  local errors, results, share, expanding, known =
    unpack(redis.call('HMGET', name, 'errors', 'results', 'max_error_share', 'expanding', 'latest_error'))
  if not share then
    return
  end
  if latest then
    redis.call('HSET', name, 'latest_error', latest)
  end
  local expected = expanding and math.max(results, LEAST_EXPECTED) or results
  if tonumber(errors) > share * expected + 1e-6 then -- 0.29 * 100 is a little less than 29
    end_early(job, FAILED, status_of(ABORTED, string.format(
      '%s of %s results are errors, which is more than max_error_share = %s allows; the latest: %s',
      errors, results, share, message_of(latest or known or ''))))
  end
end

-- Counts results that were just stored, and ends the job with the last one, unless its manifest goes on, or where too
-- many are errors. Returns whether the job goes on, and how many results it is to have.
--
-- latest  serialized status of the last error, where any failed
local function count_results(job, task, stored, failed, bytes, latest)
  local name, left = key('job', job), 'left:' .. task
  local tenant, state, results, expanding, share, committed, errors, result_bytes, to_come =
    unpack(redis.call('HMGET', name, 'tenant', 'state', 'results', 'expanding', 'max_error_share', 'committed', 'errors',
      'result_bytes', left))
  committed, result_bytes = committed + stored, result_bytes + bytes
  redis.call('HSET', name, 'committed', committed, 'errors', errors + failed, 'result_bytes', result_bytes,
    left, (to_come or 0) - stored)
  note_segment(job, result_bytes, bytes, SEGMENT_BYTES)
  note_segment(job, committed, stored, SEGMENT_RESULTS)
  local goes_on = tonumber(state) == QUEUED or tonumber(state) == RUNNING
  if goes_on and share then
    check_errors(job, latest)
    goes_on = is_active(job)
  end
  results = tonumber(results)
  if goes_on and committed == results and not expanding then
    finish(job, SUCCEEDED, bytes)
    return false, results
  end
  count_bytes(tenant, bytes)
  if goes_on then
    tell('job ' .. job)
  end
  return goes_on, results
end

-- Removes everything that is left of a finished job.
local function forget(job, tenant, result_bytes, request)
  local name = key('job', job)
  redis.call('UNLINK', name, name .. ':ids', name .. ':window', name .. ':done', name .. ':results',
    name .. ':segments', name .. ':parts', key('request', request))
  drop_blobs('results/' .. job)
  redis.call('ZREM', key('jobs'), job)
  redis.call('ZREM', key('tenant', tenant, 'jobs'), job)
  redis.call('ZREM', key('endings'), table.concat({job, tenant, result_bytes, request}, ':'))
  redis.call('ZREM', key('tenant', tenant, 'endings'), job)
  count_bytes(tenant, 0 - result_bytes)
  tell('job ' .. job)
end

-- Removes jobs that have expired, at most `most`, also where Redis has dropped all but their bytes by itself. Returns how
-- many.
local function forget_expired(most)
  local endings = redis.call('ZRANGEBYSCORE', key('endings'), '-inf', now_ms(), 'LIMIT', 0, most)
  for _, ending in ipairs(endings) do
    local job, tenant, bytes, request = unpack(split(ending, ':'))
    forget(job, tenant, bytes, request or '')
  end
  return #endings
end

-- Outputs ----------------------------------------------------------------------------------------------------------

-- Whether a replica is still the one that writes a job's output: its token is the last one that was given out.
local function writes_output(job, token)
  return redis.call('HGET', key('job', job), 'output:token') == token
end

-- Ends the writing of a job's output, so that the job may expire.
local function end_output(job)
  local name, now = key('job', job), now_ms()
  redis.call('HSET', name, 'output:end', now)
  redis.call('HDEL', name, 'output:token')
  redis.call('ZREM', key('outputs'), job)
  redis.call('HDEL', key('outputs', 'folders'), redis.call('HGET', name, 'output:folder'))
  if not is_active(job) then
    expire_job(job, now)
  end
  tell('job ' .. job)
end

-- Uploads ----------------------------------------------------------------------------------------------------------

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

-- Dead letters -----------------------------------------------------------------------------------------------------

-- Notes that a dead letter needs a file of the blob store, or needs it no more. Its folder stays meanwhile, also where the
-- job has ended.
local function count_letters_of(file, job, letters)
  local folder = split(file, '/')[1]
  for _, name in ipairs({file, folder}) do
    if redis.call('HINCRBY', key('blobs', 'letters'), name, letters) == 0 then
      redis.call('HDEL', key('blobs', 'letters'), name)
      if name == folder and redis.call('GET', key('job', job, 'folder')) ~= folder then
        drop_blobs('items/' .. folder)
      end
    end
  end
end

-- Keeps what it takes to run an item again that is given up. Its job may end, and its items go, right after this.
local function keep_letter(job, task, index, status)
  local name = key('job', job)
  local item, item_id = redis.call('HGET', name .. ':items', index), nil
  if not item then
    return
  end
  item, item_id = without_id(item)
  item_id = item_id or id_of(job, index)
  local tenant, task_bytes = unpack(redis.call('HMGET', name, 'tenant', 'task:' .. task))
  local attempts = redis.call('HGET', name .. ':attempts', task .. ':' .. index) or 0
  local newest = redis.call('ZREVRANGE', key('letters'), 0, 0)[1]
  -- Microseconds since the epoch, which order and date the letters.
  local letter = whole(math.max(tonumber(newest or 0) + 1, now_us()))
  local bytes = #item + #task_bytes + #item_id + #status
  local size, file = blob_of(item)
  if file then
    count_letters_of(file, job, 1)
  end
  redis.call('HSET', key('letter', letter), 'job', job, 'tenant', tenant, 'task', task_bytes, 'item_id', item_id,
    'item', item, 'item_bytes', size or #item, 'file', file or '', 'error', status, 'attempts', attempts, 'bytes', bytes)
  redis.call('ZADD', key('letters'), letter, letter)
  redis.call('ZADD', key('tenant', tenant, 'letters'), letter, letter)
  redis.call('HINCRBY', key('letters', 'bytes'), tenant, bytes)
  redis.call('SADD', key('letters', 'grown'), tenant)
  count_bytes(tenant, bytes)
end

-- Removes a dead letter. Returns whether it was there.
local function drop_letter(letter)
  local tenant, bytes, file, job = unpack(redis.call('HMGET', key('letter', letter), 'tenant', 'bytes', 'file', 'job'))
  redis.call('ZREM', key('letters'), letter)
  if not tenant then
    return false
  end
  redis.call('UNLINK', key('letter', letter))
  if file and file ~= '' then
    count_letters_of(file, job, -1)
  end
  redis.call('ZREM', key('tenant', tenant, 'letters'), letter)
  if redis.call('HINCRBY', key('letters', 'bytes'), tenant, 0 - bytes) == 0 then
    redis.call('HDEL', key('letters', 'bytes'), tenant)
  end
  count_bytes(tenant, 0 - bytes)
  return true
end

-- Attempts ---------------------------------------------------------------------------------------------------------

-- Puts one item that has lost workers up for leasing again.
local function enqueue_alone(job, task, index, attempts)
  local tenant, model, score = unpack(redis.call('HMGET', key('job', job), 'tenant', 'model:' .. task, 'score'))
  local lane = attempts >= QUARANTINE_ATTEMPTS and QUARANTINE or tenant
  enqueue(lane, job, model, whole(score + 2 * task - 1), task, index, 1)
end

-- Gives up an item that has had all its attempts.
local function give_up(job, task, index, status)
  local tasks = tonumber(redis.call('HGET', key('job', job), 'tasks'))
  local bytes = record_status(job, tasks, task, index, status)
  if bytes then
    keep_letter(job, task, index, status)
    count_results(job, task, 1, 1, bytes, status)
  end
end

-- Counts an attempt against one item of a lease. Where its worker's process has died the item is blamed for it, until
-- that process beats all the same (`forgive`); so its last attempt waits for a verdict before it is given up.
local function count_attempt(lease, index, why, max_attempts, status, verdict_ms)
  local place = lease.task .. ':' .. index
  local attempts = redis.call('HINCRBY', key('job', lease.job, 'attempts'), place, 1)
  if why == 'DIED' then
    local blame = key('blame', lease.instance)
    redis.call('HSET', blame, lease.job .. ':' .. place, 1, 'time', now_ms())
    redis.call('PEXPIRE', blame, MEMORY)
  end
  if attempts < max_attempts then
    enqueue_alone(lease.job, lease.task, index, attempts)
  elseif why == 'DIED' then
    local verdict = table.concat({lease.job, place, lease.instance}, ':')
    redis.call('ZADD', key('verdicts'), now_ms() + verdict_ms, verdict)
  else
    give_up(lease.job, lease.task, index, status)
  end
end

-- Puts the items of a lease that have no result up for leasing again. Where the attempt counts, each item goes on
-- alone, so that one that kills workers does not take its neighbours with it.
--
-- why           INNOCENT: it does not count; DIED: it counts if the worker's process has really died; FAULT: it counts
-- max_attempts  attempts that an item has
-- status        of an item that has had them, where `why` is FAULT
-- verdict_ms    milliseconds that a worker that has died has to prove the contrary
local function hand_back(lease, why, max_attempts, status, verdict_ms)
  local tenant, tasks, model, score =
    unpack(redis.call('HMGET', key('job', lease.job), 'tenant', 'tasks', 'model:' .. lease.task, 'score'))
  drop_lease(lease.job, lease.token)
  if not tenant then
    return
  end
  if why == 'DIED' and redis.call('HGET', key('worker', lease.worker), 'instance') == lease.instance then
    -- The worker gets no further work, from any replica, until it beats.
    redis.call('HSET', key('worker', lease.worker), 'suspect', 1)
  end
  if why ~= 'INNOCENT' then
    for _, index in ipairs(unanswered(lease, tonumber(tasks), lease.count)) do
      count_attempt(lease, index, why, max_attempts, status, verdict_ms)
    end
  elseif lease.postponed then
    local own, first = unanswered(lease, tonumber(tasks), lease.count), 1
    for place, index in ipairs(own) do
      if own[place + 1] ~= index + 1 then -- the last of a run without gaps
        enqueue(tenant, lease.job, model, whole(score + 2 * lease.task - 1), lease.task, own[first], place - first + 1)
        first = place + 1
      end
    end
  else
    local place = lease.task .. ':' .. lease.first
    local attempts = lease.count == 1 and redis.call('HGET', key('job', lease.job, 'attempts'), place)
    if attempts then
      enqueue_alone(lease.job, lease.task, lease.first, tonumber(attempts))
    else
      enqueue(tenant, lease.job, model, whole(score + 2 * lease.task - 1), lease.task, lease.first, lease.count)
    end
  end
  tell('work')
end

-- Takes attempts back that were counted while a worker's process was taken for dead. Called at each of its beats.
local function forgive(instance)
  local blame = key('blame', instance)
  local time = redis.call('HGET', blame, 'time')
  if not time or now_ms() - time < PROOF_MS then
    return
  end
  for _, item in ipairs(redis.call('HKEYS', blame)) do
    local job, task, index = unpack(split(item, ':'))
    if index and is_active(job) then
      local attempts = redis.call('HINCRBY', key('job', job, 'attempts'), task .. ':' .. index, -1)
      if redis.call('ZREM', key('verdicts'), item .. ':' .. instance) == 1 then
        enqueue_alone(job, task, index, attempts)
      end
    end
  end
  redis.call('DEL', blame)
  tell('work')
end
