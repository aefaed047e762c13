-- Open jobs, to which a client appends items while they run.
--
-- The field `input` of such a job is 'open', 'closed' or 'incomplete'. Only 'closed' clears `expanding`, so no scheduler
-- lets a job succeed that lacks items.

local function is_open(job)
  return redis.call('HGET', key('job', job), 'input') == 'open' and is_active(job)
end

-- Returns how many of a producer's items are confirmed, after raising that number to `count` if it is given.
local function producer_position(job, producer, count)
  local items, field = key('job', job, 'items'), 'producer:' .. producer
  local known = tonumber(redis.call('HGET', items, field) or 0)
  if count and tonumber(count) > known then
    redis.call('HSET', items, field, count)
    redis.call('HSET', key('job', job), 'keeps_receipts', 1)
    return tonumber(count)
  end
  return known
end

-- Records that a call is sending items to an open job. The call must repeat this before SENDER_MS have passed.
local function attach_sender(job, sender)
  local SENDER_MS = 30000
  local idle_ms = redis.call('HGET', key('job', job), 'idle_ms')
  redis.call('HSET', key('job', job), 'sender', sender)
  redis.call('ZADD', key('open'), whole(now_ms() + math.min(idle_ms, SENDER_MS)), job)
end

-- Records that an open job has no sender, and starts the time after which it is abandoned.
local function detach_sender(job)
  redis.call('HDEL', key('job', job), 'sender')
  redis.call('ZADD', key('open'), whole(now_ms() + redis.call('HGET', key('job', job), 'idle_ms')), job)
  publish_event('job ' .. job)
end

-- Handles a job whose time in the index `open` has passed: forgets its sender, or abandons it if it has none.
local function expire_open_job(job)
  local sender, idle_ms = unpack(redis.call('HMGET', key('job', job), 'sender', 'idle_ms'))
  if not is_open(job) then
    redis.call('ZREM', key('open'), job)
  elseif sender then
    detach_sender(job)
  else
    end_early(job, FAILED, status_of(ABORTED, string.format(
      'the job was abandoned: its client did not close it, and was disconnected for %g s (--upload-timeout)', idle_ms / 1000)))
  end
end

-- Adds to an open job's counts of skipped items. `counts` maps each reason to a number.
local function count_skipped(job, counts)
  if next(counts) then
    local all = cjson.decode(redis.call('HGET', key('job', job), 'skipped') or '{}')
    for reason, count in pairs(counts) do
      all[reason] = (all[reason] or 0) + count
    end
    redis.call('HSET', key('job', job), 'skipped', cjson.encode(all))
  end
end
