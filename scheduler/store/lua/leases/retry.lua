-- Postpones items of a leased chunk that failed with transient errors, so that they are retried after a backoff. The
-- lease stays open for its other items, and ends if there are none.
--
-- ARGV[1..4]  token, job, task, index of the lease's first item
-- ARGV[5]     initial backoff in milliseconds; it doubles with each retry
-- ARGV[6]     milliseconds without a successful result, beyond the longest requested wait, after which throttled items
--             use up retries too
-- ARGV[7.. in fours]  item index; minimum delay that its error requests, in milliseconds; 1 if it is throttled (a
--                     server has asked for that delay), else 0; the wait reason that the job shows meanwhile, or ''
--
-- Returns the indices of the items with no retries left, whose errors are final; or GONE if there is no such lease.

-- Maximum backoff in milliseconds, unless an error requests a longer delay.
local LONGEST = 60 * 1000

local lease = find_lease(ARGV[1], ARGV[2], ARGV[3], ARGV[4])
if not lease then
  return 'GONE'
end
local job, task = lease.job, lease.task
local name = key('job', job)
local tasks, most = unpack(redis.call('HMGET', name, 'tasks', 'max_item_retries'))
if not tasks then
  drop_lease(job, lease.token)
  return 'GONE'
end
local spent, postponed, now = {}, 0, now_ms()
lease.postponed = lease.postponed or ' '

-- Returns whether an item whose server has asked for a delay of `wait` milliseconds may wait without using up a retry.
-- It may unless the job has had no success for ARGV[6] plus the longest such delay, because a server could reject every
-- request forever.
local function try_free_wait(wait)
  local committed, errors, state = unpack(redis.call('HMGET', name, 'committed', 'errors', 'throttled'))
  local successes = (tonumber(committed) or 0) - (tonumber(errors) or 0)
  local seen, since, longest = string.match(state or '', '(%S+) (%S+) (%S+)')
  if tonumber(seen) ~= successes then
    since, longest = now, 0
  end
  longest = math.max(tonumber(longest), wait)
  redis.call('HSET', name, 'throttled', whole(successes) .. ' ' .. whole(tonumber(since)) .. ' ' .. whole(longest))
  return now - since <= longest + ARGV[6]
end

-- Sets the job's wait reason, unless `reason` is empty or the current wait lasts until `ends` or later. reap.lua clears
-- it when the wait ends.
local function set_throttle_reason(reason, ends)
  if reason ~= '' and ends > tonumber(redis.call('HGET', name, 'throttled:until') or 0) then
    if redis.call('HSET', name, 'throttled:reason', reason, 'throttled:until', whole(ends)) > 0 then
      publish_event('job ' .. job)
    end
  end
end

for place = 7, #ARGV, 4 do
  local index = tonumber(ARGV[place])
  local item = task .. ':' .. index
  local is_open = redis.call('GETBIT', name .. ':done', index * tasks + task) == 0
  -- Skip items that are already postponed: the scheduler repeats this call if the reply was lost.
  if is_open and not string.find(lease.postponed, ' ' .. index .. ' ', 1, true) then
    local wait, retries = tonumber(ARGV[place + 1]), 0
    if not (ARGV[place + 2] == '1' and try_free_wait(wait)) then
      retries = redis.call('HINCRBY', name .. ':retries', item, 1)
    end
    if retries > tonumber(most or 0) then
      spent[#spent + 1] = index
    else
      local pause = retries == 0 and wait or math.max(math.min(ARGV[5] * 2 ^ (retries - 1), LONGEST), wait)
      redis.call('ZADD', name .. ':postponed', whole(now + pause), item)
      redis.call('ZADD', key('postponed'), 'LT', whole(now + pause), job)
      set_throttle_reason(ARGV[place + 3], now + pause)
      postponed = postponed + 1
      lease.postponed = lease.postponed .. index .. ' '
    end
  end
end
redis.call('HSET', key('lease', lease.token), 'postponed', lease.postponed)
if #unanswered(lease, tonumber(tasks), 1) == 0 then
  drop_lease(job, lease.token)
else
  count_answered(lease.token, postponed)
end
if postponed > 0 and redis.call('HEXISTS', name, 'expanding') == 1 then
  publish_event('job ' .. job) -- postponed items leave room in the manifest's window
end
return spent
