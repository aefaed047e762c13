-- Notes why a part could not be written, and unlocks the output for a later attempt, or abandons it and fails the job.
--
-- ARGV[1]  job
-- ARGV[2]  token
-- ARGV[3]  serialized status: why
-- ARGV[4]  milliseconds of failures alone after which it is given up
--
-- Returns OK; GIVEN_UP; GONE: another replica has taken over.

run_when_full()
-- Milliseconds between attempts: half of the time since the first failure, within these.
local SHORTEST, LONGEST = 500, 60000

local name = key('job', ARGV[1])
if not writes_output(ARGV[1], ARGV[2]) then
  return 'GONE'
end
local now = now_ms()
local since = tonumber(redis.call('HGET', name, 'output:since') or now)
redis.call('HSET', name, 'output:error', ARGV[3], 'output:since', whole(since))
if now - since >= tonumber(ARGV[4]) then
  if is_active(ARGV[1]) then
    end_early(ARGV[1], FAILED, ARGV[3])
  elseif tonumber(redis.call('HGET', name, 'state')) == SUCCEEDED then -- see `JobRecord.outcome`
    tell('failed ' .. ARGV[1])
  end
  end_output(ARGV[1])
  return 'GIVEN_UP'
end
redis.call('HDEL', name, 'output:token')
schedule_output(ARGV[1], now + math.min(math.max((now - since) / 2, SHORTEST), LONGEST))
tell('job ' .. ARGV[1])
return 'OK'
