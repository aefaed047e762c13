-- Sets whether a manifest job runs as items or as ranges. Does nothing if the job already has a mode or items, or its
-- manifest is no longer being read.
--
-- @job
-- @mode      `items`; or for ranges, what the manifest's entries are: `list`, `shards`, `listed_shards` or `videos`
-- @reason
-- @findings  the column types, warnings and table version that the manifest's reader found, as JSON, or ''
-- @worker_level  minimum feature level that workers and schedulers need for this mode, or 0
--
-- Returns the job's fields.

local name = key('job', job)
local expanding, items, tasks, chosen = unpack(redis.call('HMGET', name, 'expanding', 'items', 'tasks', 'mode'))
if expanding and items == '0' and not chosen then
  redis.call('HSET', name, 'mode', mode, 'mode:reason', reason)
  if mode ~= 'items' then
    for task = 0, tasks - 1 do
      local pool, model = split_pool(redis.call('HGET', name, 'model:' .. task))
      local plain, level = string.match(pool, '^([^+]*)%+?(%d*)')
      level = math.max(tonumber(level) or 0, worker_level)
      redis.call('HSET', name, 'model:' .. task, plain .. '+' .. (RANGE_LEVEL + level) .. '/' .. model)
    end
    if findings ~= '' then
      redis.call('HSET', name, 'findings', findings)
    end
    -- Raise the job's feature level to at least 5. Schedulers below that level have no ranges, so they must neither
    -- read the manifest nor write the output.
    local level = math.max(tonumber(redis.call('HGET', name, 'level')) or 0, 5, worker_level)
    redis.call('HSET', name, 'level', level, 'output:staged', 0)
    redis.call('ZADD', key('expanding'), whole(now_ms() + 1000 + expanding_offset(job, true)), job)
    if has_output_to_come(job) then
      redis.call('HDEL', name, 'output:token')
      schedule_output(job, now_ms())
    end
  end
  publish_event('job ' .. job)
end
return redis.call('HGETALL', name)
