-- Leases.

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
    for _, mark in ipairs({key('alone', worker), key('ranging', worker)}) do
      if redis.call('GET', mark) == token then
        redis.call('DEL', mark)
      end
    end
  end
  redis.call('DEL', key('lease', token))
  redis.call('ZREM', key('leases'), token)
  redis.call('SREM', key('job', job, 'leases'), token)
end
