-- Counts the results that jobs still need, by model. That of a segment of a video counts for as many as it weighs; where
-- segments may follow, there is at least one, since it takes a worker to cut them.
--
-- ARGV[1..]  jobs; those that are paused or gone need none
--
-- Returns {model, results, ...}.

local left = {}
for _, job in ipairs(ARGV) do
  local name = key('job', job)
  local tasks, paused, weight, expanding = unpack(redis.call('HMGET', name, 'tasks', 'paused', 'weight', 'expanding'))
  local least = weight and expanding and 1 or 0
  for task = 0, paused and -1 or (tasks or 0) - 1 do
    local model, results = unpack(redis.call('HMGET', name, 'model:' .. task, 'left:' .. task))
    if model and results then -- both are there, unless Redis has lost data
      left[model] = (left[model] or 0) + math.max(results, least) * (weight or 1)
    end
  end
end
local rows = {}
for model, results in pairs(left) do
  rows[#rows + 1], rows[#rows + 2] = model, results
end
return rows
