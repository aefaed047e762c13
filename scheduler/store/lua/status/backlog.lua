-- Counts the results that jobs still need, with the estimated unread part of their manifests. An item counts for as many as
-- it weighs. If segments of a video may follow, there is at least one, since it takes a worker to cut them.
--
-- ARGV[1..]  jobs; those that are paused or gone need none
--
-- Returns {{tenant, model, results, results by weight}, ...}.

local rows = {}
for _, job in ipairs(ARGV) do
  local name = key('job', job)
  local tenant, tasks, paused, weight, expanding, unread, hindrance =
    unpack(redis.call('HMGET', name, 'tenant', 'tasks', 'paused', 'weight', 'expanding', 'unread', 'hindrance'))
  local least = weight and expanding and 1 or 0
  weight, unread = tonumber(weight or 1), tonumber(expanding and unread or 0)
  for task = 0, paused and -1 or (tasks or 0) - 1 do
    local model, results = unpack(redis.call('HMGET', name, 'model:' .. task, 'left:' .. task))
    if tenant and model and results then -- all are there, unless Redis has lost data
      -- More workers would not help a job that has run dry because of its manifest or a quota.
      local coming = hindrance and results == '0' and 0 or unread
      results = math.max(results, least)
      rows[#rows + 1] = {tenant, model, results + math.ceil(coming / weight), results * weight + coming}
    end
  end
end
return rows
