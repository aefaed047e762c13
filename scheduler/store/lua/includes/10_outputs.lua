-- Outputs.

-- Added to the time in `outputs` of a job with a + in a queued name. Older schedulers then never find it due: they would
-- write its parts without the fields that they do not know.
local EXTENDED_OUTPUT = 1e14

-- Sets the time from which a replica may claim a job's output.
local function schedule_output(job, time)
  local name, offset = key('job', job), 0
  for task = 0, redis.call('HGET', name, 'tasks') - 1 do
    if string.find(redis.call('HGET', name, 'model:' .. task) or '', '+', 1, true) then
      offset = EXTENDED_OUTPUT
    end
  end
  local newer = level_offset(redis.call('HGET', name, 'level'))
  redis.call('ZADD', key('outputs'), whole(time + (newer > 0 and EXTENDED_OUTPUT + newer or offset)), job)
end

-- Whether a job is paused because too many of its results are not written yet.
local function waits_for_output(job)
  return redis.call('HGET', key('job', job), 'paused') == 'output'
end

-- Whether a replica is still the one that writes a job's output: its token is the last one that was given out.
local function writes_output(job, token)
  return redis.call('HGET', key('job', job), 'output:token') == token
end

-- Ends the writing of a job's output, so that the job may expire.
local function end_output(job)
  local name, now = key('job', job), now_ms()
  redis.call('HSET', name, 'output:end', now)
  redis.call('HDEL', name, 'output:token', 'output:room')
  if waits_for_output(job) then
    resume_job(job)
  end
  redis.call('ZREM', key('outputs'), job)
  redis.call('HDEL', key('outputs', 'folders'), redis.call('HGET', name, 'output:folder'))
  if not is_active(job) then
    expire_job(job, now)
  end
  tell('job ' .. job)
end
