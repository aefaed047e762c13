-- Requeues the items of failed leases, and counts their attempts.

-- Requeues one item in an entry of its own, in quarantine if it has had enough failed attempts.
local function enqueue_alone(job, task, index, attempts)
  local tenant, model, score = unpack(redis.call('HMGET', key('job', job), 'tenant', 'model:' .. task, 'score'))
  local lane = attempts >= QUARANTINE_ATTEMPTS and QUARANTINE or tenant
  enqueue(lane, job, model, whole(score + 2 * task - 1), task, index, 1)
end

-- Dead-letters an item that has no attempts left, and stores `status` as its result, unless it already has a result. A
-- range is requeued instead.
local function give_up(job, task, index, status)
  -- A range has no result of its own, so requeue it. Its next lease decides what happens to its items.
  if is_range(job, index) then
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

-- Counts a failed attempt against one item of a lease, and requeues or dead-letters the item.
--
-- If the worker seems to have died (`why` is DIED), the attempt is provisional: `forgive` undoes it if that process
-- sends another heartbeat. After a provisional last attempt, the item therefore waits for `verdict_ms` in the set
-- `verdicts` before it is dead-lettered.
local function count_attempt(lease, index, why, max_attempts, status, verdict_ms)
  local place = lease.task .. ':' .. index
  local attempts = redis.call('HINCRBY', key('job', lease.job, 'attempts'), place, 1)
  if why == 'DIED' then
    local blame = key('blame', lease.instance)
    redis.call('HSET', blame, lease.job .. ':' .. place, 1, 'time', now_ms())
    redis.call('PEXPIRE', blame, WORKER_RECORD_TTL)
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

-- Ends a lease and requeues its unfinished items, or dead-letters those with no attempts left. If the attempt counts,
-- each item is requeued separately, so that an item that crashes workers does not use up the attempts of the others.
--
-- why           whether the attempt counts. INNOCENT: no; DIED: unless the worker proves to be alive; FAULT: yes
-- max_attempts  maximum attempts per item
-- status        serialized status that becomes the result of an item with no attempts left, if `why` is FAULT
-- verdict_ms    milliseconds in which a worker that is presumed dead can prove to be alive
local function hand_back(lease, why, max_attempts, status, verdict_ms)
  local tenant, tasks, model, score =
    unpack(redis.call('HMGET', key('job', lease.job), 'tenant', 'tasks', 'model:' .. lease.task, 'score'))
  drop_lease(lease.job, lease.token)
  if not tenant then
    return
  end
  if why == 'DIED' and redis.call('HGET', key('worker', lease.worker), 'instance') == lease.instance then
    -- Mark the worker as suspect, so that no scheduler gives it more work until its next heartbeat.
    redis.call('HSET', key('worker', lease.worker), 'suspect', 1)
  end
  if why ~= 'INNOCENT' then
    for _, index in ipairs(unanswered(lease, tonumber(tasks), lease.count)) do
      count_attempt(lease, index, why, max_attempts, status, verdict_ms)
    end
  elseif lease.postponed then
    local own, first = unanswered(lease, tonumber(tasks), lease.count), 1
    for place, index in ipairs(own) do
      if own[place + 1] ~= index + 1 then -- the last of a sequence of consecutive indices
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
  publish_event('work')
end

-- Undoes the attempts that were counted while a worker process was presumed dead. Called on each of its heartbeats, but
-- does nothing within PROOF_MS of the last such attempt.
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
  publish_event('work')
end
