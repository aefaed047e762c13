-- Records a failure to write a part, and unlocks the output for a retry. If the failures have lasted too long, abandons
-- the output, and fails the job if it is still active.
--
-- ARGV[1]  job
-- ARGV[2]  token
-- ARGV[3]  the error, as a serialized status
-- ARGV[4]  milliseconds of uninterrupted failures after which the output is abandoned
--
-- Returns OK; GIVEN_UP if the output was abandoned; or GONE if another scheduler has taken over.

run_when_full()
-- Minimum and maximum backoff in milliseconds. Between them, the backoff is half the time since the first failure.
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
  elseif tonumber(redis.call('HGET', name, 'state')) == SUCCEEDED then -- clients now see it as failed
    publish_event('failed ' .. ARGV[1])
  end
  end_output(ARGV[1])
  return 'GIVEN_UP'
end
redis.call('HDEL', name, 'output:token')
schedule_output(ARGV[1], now + math.min(math.max((now - since) / 2, SHORTEST), LONGEST))
publish_event('job ' .. ARGV[1])
return 'OK'
