-- Counts the results that jobs still need, with the estimate for their ranges and the unread part of their manifests. An item
-- counts for as many as it weighs. If segments of a video may follow, there is at least one, since it takes a worker to cut them.
--
-- ARGV[1..]  jobs; those that are paused or gone need none
--
-- Returns {{tenant, model, results, results by weight, leased results, priority, the job's age in milliseconds, 1 if a worker
-- could claim some of the job now}, ...}.

-- Returns a job's leased items by task. Those of a range count as waiting until a step commits them.
local function leased_items(job)
  local counts = {}
  for _, token in ipairs(redis.call('SMEMBERS', key('job', job, 'leases'))) do
    local task, start, worker = unpack(redis.call('HMGET', key('lease', token), 'task', 'start', 'worker'))
    if task and not is_range(job, start) then
      counts[tonumber(task)] = (counts[tonumber(task)] or 0) + (redis.call('HGET', key('held', worker), token) or 0)
    end
  end
  return counts
end

local rows, now = {}, now_ms()
for _, job in ipairs(ARGV) do
  local name = key('job', job)
  local tenant, tasks, paused, weight, expanding, unread, hindrance, ranges, priority, create = unpack(redis.call('HMGET',
    name, 'tenant', 'tasks', 'paused', 'weight', 'expanding', 'unread', 'hindrance', 'ranges:open', 'priority', 'create'))
  local least = weight and expanding and 1 or 0
  local leased, is_claimable = leased_items(job), redis.call('EXISTS', name .. ':entries')
  weight, unread = tonumber(weight or 1), tonumber(expanding and unread or 0)
  if redis.call('HGET', name, 'mode') == 'videos' then -- its estimate counts segments
    unread = unread * weight
  end
  for task = 0, paused and -1 or (tasks or 0) - 1 do
    local model, results = unpack(redis.call('HMGET', name, 'model:' .. task, 'left:' .. task))
    if tenant and model and results then -- all are there, unless Redis has lost data
      -- More workers would not help a job that has run dry because of its manifest or a quota.
      local coming = hindrance and results == '0' and 0 or unread
      -- The first task also counts the ranges themselves.
      results = math.max(results - (task == 0 and coming > 0 and ranges or 0), least)
      rows[#rows + 1] = {
        tenant, model, results + math.ceil(coming / weight), results * weight + coming, leased[task] or 0,
        tonumber(priority or 0), math.max(now - (create or now), 0), is_claimable,
      }
    end
  end
end
return rows
