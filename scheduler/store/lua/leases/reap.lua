-- Takes back expired leases, ends items that have lost their last worker beyond doubt and jobs whose deadline has passed,
-- brings postponed items back, and drops expired uploads and what is left of expired jobs; LIMIT of each at a time.
--
-- ARGV[1]  attempts that an item has
-- ARGV[2]  serialized status that becomes the result of an item that has had them
-- ARGV[3]  milliseconds that a worker that has died has to prove the contrary
--
-- Returns {leases, items given up, uploads, jobs, 1 where there is more to do}.

run_when_full()
local LIMIT = 100

-- Entries of a job from which on no more of its postponed items come back, so that a job is paused and ended in a few
-- steps however many there are; and items that come back in one sweep.
local MOST_ENTRIES = 1000

local function due(name)
  return redis.call('ZRANGEBYSCORE', key(name), '-inf', now_ms(), 'LIMIT', 0, LIMIT)
end

-- Why a lease was not renewed. A scheduler that was killed or paused, or that never got the claim's answer, leaves
-- workers behind that live, that have left in good order, or that never saw the items.
local function why(lease)
  if not lease.sent or redis.call('EXISTS', key('departed', lease.instance)) == 1 then
    return 'INNOCENT'
  end
  return redis.call('HGET', key('worker', lease.worker), 'instance') == lease.instance and 'INNOCENT' or 'DIED'
end

-- Puts postponed items of a job up for leasing whose time has come, neighbours in one entry; `most` at a time. Returns how
-- many.
local function bring_back(job, most)
  local name = key('job', job)
  local tenant, score, throttled = unpack(redis.call('HMGET', name, 'tenant', 'score', 'throttled:until'))
  if not is_active(job) then -- lost, or ended by a scheduler that knows of no retries
    redis.call('UNLINK', name .. ':postponed', name .. ':retries')
    redis.call('ZREM', key('postponed'), job)
    return 0
  end
  local room = MOST_ENTRIES - redis.call('SCARD', name .. ':entries') - redis.call('ZCARD', name .. ':parked')
  most = math.max(math.min(most, room), 0)
  local items = redis.call('ZRANGEBYSCORE', name .. ':postponed', '-inf', now_ms(), 'LIMIT', 0, most)
  local runs = {}
  for place, item in ipairs(items) do
    redis.call('ZREM', name .. ':postponed', item)
    local task, index = unpack(split(item, ':'))
    items[place] = {task = tonumber(task), index = tonumber(index)}
  end
  table.sort(items, function(a, b)
    return a.task < b.task or (a.task == b.task and a.index < b.index)
  end)
  for _, item in ipairs(items) do
    local attempts = redis.call('HGET', name .. ':attempts', item.task .. ':' .. item.index)
    local run = runs[#runs]
    if attempts then
      enqueue_alone(job, item.task, item.index, tonumber(attempts))
    elseif run and run.task == item.task and run.index + run.count == item.index then
      run.count = run.count + 1
    else
      runs[#runs + 1] = {task = item.task, index = item.index, count = 1}
    end
  end
  for _, run in ipairs(runs) do
    local model = redis.call('HGET', name, 'model:' .. run.task)
    enqueue(tenant, job, model, whole(score + 2 * run.task - 1), run.task, run.index, run.count)
  end
  local _, next_time = unpack(redis.call('ZRANGE', name .. ':postponed', 0, 0, 'WITHSCORES'))
  if next_time then
    redis.call('ZADD', key('postponed'), whole(math.max(next_time, now_ms() + 1)), job)
  else
    redis.call('ZREM', key('postponed'), job)
  end
  if throttled and (not next_time or tonumber(throttled) <= now_ms()) then
    redis.call('HDEL', name, 'throttled:reason', 'throttled:until')
    tell('job ' .. job)
  end
  if #items > 0 then
    tell('work')
  end
  return #items
end

-- Counts the leased items of a tenant that is held back anew: schedulers that do not know of the count, as during an upgrade,
-- do not count down what they take back.
local function recount_running(tenant)
  local items = 0
  for _, job in ipairs(redis.call('SMEMBERS', key('tenant', tenant, 'active'))) do
    for _, token in ipairs(redis.call('SMEMBERS', key('job', job, 'leases'))) do
      local worker = redis.call('HGET', key('lease', token), 'worker')
      items = items + (worker and redis.call('HGET', key('held', worker), token) or 0)
    end
  end
  if items < tonumber(redis.call('HGET', key('running'), tenant) or 0) then
    redis.call('HSET', key('running'), tenant, items)
    let_go(tenant)
  end
end

local leases, verdicts, uploads = due('leases'), due('verdicts'), due('uploads')
local overdue = due('deadlines')
for _, token in ipairs(leases) do
  local job, task, start = unpack(redis.call('HMGET', key('lease', token), 'job', 'task', 'start'))
  local lease = job and find_lease(token, job, task, start)
  if lease then
    hand_back(lease, why(lease), tonumber(ARGV[1]), ARGV[2], tonumber(ARGV[3]))
  else
    redis.call('ZREM', key('leases'), token)
  end
end
for _, verdict in ipairs(verdicts) do
  redis.call('ZREM', key('verdicts'), verdict)
  local job, task, index = unpack(split(verdict, ':'))
  if is_active(job) then
    give_up(job, tonumber(task), tonumber(index), ARGV[2])
  end
end
for _, job in ipairs(uploads) do
  discard(job)
end
local expired = forget_expired(LIMIT)
for _, job in ipairs(overdue) do
  end_overdue(job)
end
local returned = 0
for _, job in ipairs(due('postponed')) do
  returned = returned + bring_back(job, MOST_ENTRIES - returned)
end
local held_back = redis.call('SRANDMEMBER', key('held_back'))
if held_back then
  recount_running(held_back)
end
-- Where Redis has lost leases, their items are not counted down.
if redis.call('EXISTS', key('leases')) == 0 then
  for _, tenant in ipairs(redis.call('HKEYS', key('running'))) do
    redis.call('HDEL', key('running'), tenant)
    let_go(tenant)
  end
end
local most = math.max(#leases, #verdicts, #uploads, expired, #overdue)
return {#leases, #verdicts, #uploads, expired, (most == LIMIT or returned == MOST_ENTRIES) and 1 or 0}
