-- Leases the next chunk to a worker.
--
-- @worker
-- @instance        instance id of its process
-- @chunk_items     maximum items
-- @chunk_bytes     maximum bytes of items; a larger one is leased alone
-- @chunk_us        microseconds of device time after which a chunk takes no further item; 0 for any
-- @lease_ms        milliseconds that the lease lasts
-- @worker_window   maximum items that the worker holds at once, of all replicas
-- @reserve_ms      milliseconds for which it stays reserved for the quarantine without another claim
-- @builder_names   builders that the worker can load, separated by commas; also with a leading + if it serves custom weights
-- @loaded_models   models that it has loaded, separated by commas
-- @refused_models  models that it must not get now, separated by commas
-- @saturated_jobs  jobs of which it gets only ranges, separated by commas
-- @data_lost       serialized status that stands for the results of an item whose data are lost
-- @max_running     maximum leased items of a tenant
-- @costs           microseconds of device time that an item takes this worker, by model or by builder: ',model=number' for
--                  each; UNKNOWN_COST applies if neither is there
-- @crowded         builders for whose weights the worker has no free memory, each after a comma
-- @worker_pool
-- @worker_level    highest feature level that both the worker and this scheduler understand
-- @has_range       1 if this scheduler runs a range on the worker, else 0
-- @started_range   token of its last range that has started all of its items
-- @range_us        device time that a range is charged until it ends
--
-- Returns 0 if nothing waits for any worker with these builders, pool, level and `has_range`; nothing if only this worker gets no work;
-- else {token, job, tenant, task, start, attempts, serialized task,
-- {item indices}, {item ids}, {serialized items without ids}, 0 where nothing else waits for any worker, the context of the
-- job's trace or '', the job's pool or '', about how many items of the task follow, 1 if the job has a manifest, 1 if it
-- has ranges}.
-- Nil stands for a large item, which the caller reads from the job's hash.
--
-- Of the tenants that have work for this worker the one with the earliest turn is served, and its turn grows by the
-- device time that the items take. Within a tenant priority is strict, then first come, first served, except that of the
-- same priority a model that is loaded goes first, before any one entry at most MAX_SKIPS times; MAX_CROWDED_SKIPS times
-- where the other would push models out of memory.
--
-- A worker runs one range at a time. Meanwhile it gets only the items whose turn comes before that of the next range.
--
-- Items that must run alone do so on one worker of the fleet at a time. That worker is reserved by its own claims: it gets
-- nothing else until it holds nothing, and then one such item after another.

local MAX_SKIPS, MAX_CROWDED_SKIPS = 8, 64
-- Microseconds of device time that an item takes of which nothing is known.
local UNKNOWN_COST = 10000
-- Device time by which the turn of a tenant that no worker could serve for long may stay behind that of the others.
local MAX_LAG = 1024 * UNKNOWN_COST

local max_items, max_bytes = tonumber(chunk_items), tonumber(chunk_bytes)

local function set_of(text)
  local members = {}
  for _, member in ipairs(split(text, ',')) do
    members[member] = true
  end
  return members
end

-- Of the builders, which are more than a hundred, a claim asks for a few: a search in the text costs less than a table.
local builders, loaded, refused = ',' .. builder_names .. ',', set_of(loaded_models), set_of(refused_models)

local function runs(queued)
  local pool, model = split_pool(queued)
  local name, level = string.match(pool, '^([^+]*)%+?(%d*)')
  return (name == '' or name == worker_pool) and (tonumber(level) or 0) % RANGE_LEVEL <= tonumber(worker_level)
    and not refused[model] and string.find(builders, ',' .. string.match(model, '^[^@]*') .. ',', 1, true)
end

local function is_loaded(queued)
  local _, model = split_pool(queued)
  return loaded[model]
end

-- Returns a model's name without the prefixes that it is queued under.
local function plain(queued)
  local _, model = split_pool(queued)
  return string.match(model, '^%+?(.*)')
end

-- Returns the microseconds of device time that an item of a model takes this worker, 1 or more.
local function cost_of(model)
  model = plain(model)
  for _, name in ipairs({model, (string.match(model, '^[^@]*'))}) do
    local _, stop = string.find(costs, ',' .. name .. '=', 1, true)
    if stop then
      return math.max(tonumber(string.match(costs, '^%d+', stop + 1)), 1)
    end
  end
  return UNKNOWN_COST
end

-- Returns how many items of a model make a chunk: many cheap ones, few dear ones, and one of those that weigh more.
local function chunk_of(model, weight)
  if weight > 1 then
    return 1
  end
  local limit = tonumber(chunk_us)
  return limit == 0 and max_items or math.max(math.min(max_items, math.floor(limit / cost_of(model))), 1)
end

-- Returns the ids of items that do not carry them; these are most often a run without gaps.
local function ids_of(job, indices)
  local name, base = ids_at(job)
  local ids, first, last = {}, indices[1], indices[#indices]
  if last - first < 2 * #indices then
    local run = redis.call('LRANGE', name, first - base, last - base)
    for place, index in ipairs(indices) do
      ids[place] = run[index - first + 1]
    end
  else
    for place, index in ipairs(indices) do
      ids[place] = redis.call('LINDEX', name, index - base)
    end
  end
  return ids
end

-- Returns the indices of an entry's items to lease, the items, the ids of those that carry theirs, and the index after
-- them. Items whose data are lost end as errors.
local function cut(job, tasks, task, first, count, most, has_ranges)
  local name = key('job', job)
  local found, after = pending(job, tasks, task, first, count, most)
  local indices, items, ids, bytes = {}, {}, {}, 0
  for _, index in ipairs(found) do
    if has_ranges and #indices > 0 and (is_range(job, index) or is_range(job, indices[1])) then
      return indices, items, ids, index
    end
    local size = redis.call('HSTRLEN', name .. ':items', index)
    local item = size <= LARGE_ITEM and redis.call('HGET', name .. ':items', index)
    if item or size > 0 then
      local id
      if item then
        item, id = without_id(item)
        size = blob_of(item) or #item
      end
      bytes = bytes + size
      if #indices > 0 and bytes > max_bytes then
        return indices, items, ids, index
      end
      indices[#indices + 1], items[#items + 1], ids[#ids + 1] = index, item, id
    else
      if has_ranges and is_range(job, index) then -- it stood for unknown items
        end_early(job, FAILED, data_lost)
      end
      local stored = is_active(job) and record_status(job, tasks, task, index, data_lost)
      if stored then
        count_results(job, task, 1, 1, stored, data_lost)
      end
      if not is_active(job) then
        return indices, items, ids, index
      end
    end
  end
  return indices, items, ids, after
end

local function runs_range()
  local token = redis.call('GET', key('ranging', worker))
  return has_range == '1' or (token and token ~= started_range and redis.call('EXISTS', key('lease', token)) == 1)
end

-- Cuts a chunk off the front of an entry and leases it. Returns the chunk and its microseconds of device time; nil where
-- nothing of the entry is left to run; false if its next item is a range that the worker cannot take now.
local function lease(lane, model, entry, score)
  local job, task, first, count = unpack(split(entry, ':'))
  local name = key('job', job)
  local tasks, state, tenant, task_bytes, weight, trace, known, expanding, has_ranges, base = unpack(redis.call('HMGET', name,
    'tasks', 'state', 'tenant', 'task:' .. task, 'weight', 'trace', 'items', 'expanding', 'ranges:open', 'base'))
  if not tasks then
    dequeue(lane, model, entry)
    return nil
  end
  weight, first = tonumber(weight or 1), tonumber(first)
  local last = first + count
  local indices, items, ids, after =
    cut(job, tonumber(tasks), task, first, tonumber(count), chunk_of(model, weight), has_ranges)
  if not is_active(job) then
    return nil -- its last items were lost, and the entry went with the job
  end
  local of_range = has_ranges and #indices > 0 and is_range(job, indices[1])
  if of_range and runs_range() then
    return false
  end
  if after < last then
    enqueue(lane, job, model, score, task, after, last - after)
  end
  dequeue(lane, model, entry)
  if #indices == 0 then
    return nil
  end
  if #ids < #indices then
    ids = ids_of(job, indices)
  end
  -- A range counts as a full chunk against the limits on leased items.
  local held = of_range and max_items or #indices
  local token, now = grant(job, tenant, task, first, after - first, held, worker, instance, tonumber(lease_ms))
  if of_range then
    redis.call('SET', key('ranging', worker), token)
  end
  if lane == QUARANTINE then
    redis.call('SET', key('alone', worker), token)
  end
  redis.call('HDEL', key('skips'), job .. ':' .. task)
  if tonumber(state) == QUEUED then
    redis.call('HSET', name, 'state', RUNNING, 'start', now)
    tell('start ' .. job)
  end
  local attempts = tonumber(redis.call('HGET', name .. ':attempts', task .. ':' .. indices[1]) or 0)
  -- The unread part of a manifest is taken to be as long as the part that was read.
  local following = known * (expanding and 2 or 1) - after
  return {
    token, job, tenant, tonumber(task), first, attempts, task_bytes, indices, ids, items,
    redis.call('EXISTS', key('models'), key('heads', QUARANTINE)), trace or '', (split_pool(model)), following, base and 1 or 0,
    has_ranges and 1 or 0,
  }, of_range and range_us or #indices * cost_of(model) * weight
end

-- By job, what this worker does not get: 'all' if it cannot read the files (see exclude.lua), 'items' if it is saturated.
local excluded = {}
for job in string.gmatch(saturated_jobs, '[^,]+') do
  excluded[job] = 'items'
end

local function is_excluded(entry)
  local job, first = string.match(entry, '^([^:]*):[^:]*:([^:]*)')
  return excluded[job] == 'all' or (excluded[job] == 'items' and not is_range(job, first))
end

-- Returns the first entry of a lane that is not excluded, and its score. No two jobs share a score.
local function first_entry(lane, model)
  local name = key('lane', lane, model)
  local entry, score = unpack(redis.call('ZRANGE', name, 0, 0, 'WITHSCORES'))
  while entry and is_excluded(entry) do
    entry, score = unpack(redis.call('ZRANGEBYSCORE', name, '(' .. score, '+inf', 'WITHSCORES', 'LIMIT', 0, 1))
  end
  return entry, score
end

-- Returns the tenant with the earliest turn that has such an entry for a model, and that turn.
local function first_waiting(model)
  for place = 0, math.huge do
    local tenant, turn = unpack(redis.call('ZRANGE', key('waiting', model), place, place, 'WITHSCORES'))
    if not tenant or not next(excluded) or first_entry(tenant, model) then
      return tenant, tonumber(turn)
    end
  end
end

-- Returns the first lane of a tenant, or of the quarantine, that this worker can run: its model, entry and score.
local function head_of(lane)
  for _, model in ipairs(redis.call('ZRANGE', key('heads', lane), 0, -1)) do
    if runs(model) then
      local entry, score = first_entry(lane, model)
      if entry then
        return model, entry, score
      end
    end
  end
end

-- Returns the same, but prefers, within bounds, a model that is loaded to one that is not.
local function choose(tenant)
  local model, entry, score = head_of(tenant)
  if not model or is_loaded(model) then
    return model, entry, score
  end
  local job, task = unpack(split(entry, ':'))
  local skips = key('skips')
  local is_crowded = string.find(crowded .. ',', ',' .. string.match(plain(model), '^[^@]*') .. ',', 1, true)
  local most = is_crowded and MAX_CROWDED_SKIPS or MAX_SKIPS
  if tonumber(redis.call('HGET', skips, job .. ':' .. task) or 0) >= most then
    return model, entry, score
  end
  local heads = redis.call('ZRANGE', key('heads', tenant), 0, -1, 'WITHSCORES')
  for place = 1, #heads, 2 do
    local other, other_score = heads[place], heads[place + 1]
    local same_priority = math.floor(other_score / PRIORITY_STEP) == math.floor(score / PRIORITY_STEP)
    if same_priority and is_loaded(other) and runs(other) and first_entry(tenant, other) then
      redis.call('HINCRBY', skips, job .. ':' .. task, 1)
      return other, first_entry(tenant, other)
    end
  end
  return model, entry, score
end

-- Returns whether the worker is the one that runs the items that must run alone.
local function reserve()
  local holder = redis.call('GET', key('reserved'))
  if not head_of(QUARANTINE) then
    if holder == worker then
      redis.call('DEL', key('reserved'))
    end
    return false
  end
  if holder and holder ~= worker and redis.call('EXISTS', key('worker', holder)) == 1 then
    return false
  end
  redis.call('SET', key('reserved'), worker, 'PX', reserve_ms)
  return true
end

local function claim_alone()
  max_items = 1
  local model, entry, score = head_of(QUARANTINE)
  while model do
    local chunk = lease(QUARANTINE, model, entry, score)
    if chunk ~= nil then
      return chunk or nil
    end
    model, entry, score = head_of(QUARANTINE)
  end
end

-- Returns the tenant with the earliest turn of those that have work for this worker.
local function next_tenant()
  local tenant, turn
  for _, model in ipairs(redis.call('SMEMBERS', key('models'))) do
    if runs(model) then
      local first, score = first_waiting(model)
      if first and (not turn or score < turn or (score == turn and first < tenant)) then
        tenant, turn = first, score
      end
    end
  end
  return tenant, turn
end

-- Returns the same of those that may have further items leased, and makes `max_items` as many as those are.
local offered
local function next_with_room()
  offered = offered or max_items
  local tenant, turn = next_tenant()
  while tenant do
    max_items = math.min(offered, max_running - (redis.call('HGET', key('running'), tenant) or 0))
    if max_items > 0 then
      return tenant, turn
    end
    hold_back(tenant)
    tenant, turn = next_tenant()
  end
end

-- Moves a tenant's turn on by the device time that it was given.
local function take_turn(tenant, turn, used)
  local virtual = tonumber(redis.call('GET', key('virtual')) or 0)
  local start = math.max(turn, virtual - MAX_LAG)
  if start > virtual then
    redis.call('SET', key('virtual'), whole(start))
    redis.call('ZREMRANGEBYSCORE', key('rested'), '-inf', whole(start))
  end
  local models = redis.call('ZRANGE', key('heads', tenant), 0, -1)
  if #models == 0 then -- that was its last work
    end_turn(tenant, start + used)
    return
  end
  redis.call('HSET', key('turns'), tenant, whole(start + used))
  for _, model in ipairs(models) do
    redis.call('ZADD', key('waiting', model), whole(start + used), tenant)
  end
end

local function claim_from_lanes()
  local tenant, turn = next_with_room()
  while tenant do
    local model, entry, score = choose(tenant)
    local chunk, used = lease(tenant, model, entry, score)
    if chunk then
      take_turn(tenant, turn, used)
    end
    if chunk ~= nil then
      return chunk
    end
    tenant, turn = next_with_room()
  end
end

-- What has not run by then does not run, however long ago the last sweep was.
for _, job in ipairs(redis.call('ZRANGEBYSCORE', key('deadlines'), '-inf', now_ms(), 'LIMIT', 0, 100)) do
  end_overdue(job)
end
local registered, suspect, draining, exclusions =
  unpack(redis.call('HMGET', key('worker', worker), 'instance', 'suspect', 'drain', 'excluded'))
if registered ~= instance or suspect or draining then
  return nil
end
for job, ends in string.gmatch(exclusions or '', '(%x+)=(%d+)') do
  excluded[job] = tonumber(ends) > now_ms() and 'all' or excluded[job]
end
local held = held_by(worker)
-- A worker that was set aside gets a single chunk once its pause is over, to show whether it is well again.
local aside, fault = unpack(redis.call('HMGET', key('faults', worker), 'until', 'last'))
if aside and (held > 0 or now_ms() < tonumber(aside)) then
  return nil
end
-- One that failed lately leaves what must run alone to others: the fault may be its own, and those have few attempts left.
local is_shaky = fault and now_ms() - fault < tonumber(reserve_ms) and redis.call('SCARD', key('workers')) > 1
if not is_shaky and reserve() then
  return held == 0 and claim_alone() or nil
end
local alone = redis.call('GET', key('alone', worker))
if alone and redis.call('EXISTS', key('lease', alone)) == 1 then
  return nil
end
-- Nothing is claimed until a good part of a chunk fits, so that chunks do not crumble.
local window = tonumber(worker_window)
if window - held < math.min(max_items, math.floor((window + 1) / 2)) then
  return nil
end
max_items = math.min(max_items, window - held)
local chunk = claim_from_lanes()
local is_typical = not is_shaky and refused_models == '' and not next(excluded)
return chunk or (is_typical and (chunk == nil or has_range == '1') and 0 or nil)
