-- Attempts.

-- Puts one item that has lost workers up for leasing again.
local function enqueue_alone(job, task, index, attempts)
  local tenant, model, score = unpack(redis.call('HMGET', key('job', job), 'tenant', 'model:' .. task, 'score'))
  local lane = attempts >= QUARANTINE_ATTEMPTS and QUARANTINE or tenant
  enqueue(lane, job, model, whole(score + 2 * task - 1), task, index, 1)
end

-- Gives up an item that has had all its attempts.
local function give_up(job, task, index, status)
  if is_range(job, index) then -- it has no result of its own, so its next lease decides what becomes of its items
    enqueue_alone(job, task, index, 0)
    return
  end
  local tasks = tonumber(redis.call('HGET', key('job', job), 'tasks'))
  local source = source_field(redis.call('HGET', key('job', job, 'items'), index) or '')
  local bytes = record_status(job, tasks, task, index, status .. source)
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
