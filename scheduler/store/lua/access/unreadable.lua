-- Records that no worker can read a job's files. The job shows this as its wait reason until its next successful
-- result.
--
-- @job
-- @reason  serialized status
--
-- Returns the milliseconds for which the files have been unreadable, or 0 if the job is not active. This time restarts
-- at 0 after a successful result, and after more than MAX_GAP without a call.

-- Maximum milliseconds between two calls that count as one period of unreadable files. After a longer gap, the job must
-- have been paused or had no worker, so the returned duration restarts at 0.
local MAX_GAP = 60 * 1000

if not is_active(job) then
  return 0
end
local name, now = key('job', job), now_ms()
local committed, errors, seen, since, last =
  unpack(redis.call('HMGET', name, 'committed', 'errors', 'access:successes', 'access:since', 'access:last'))
if tonumber(seen) ~= committed - errors or now - last > MAX_GAP then
  since = now
  redis.call('HSET', name, 'access:reason', reason, 'access:successes', whole(committed - errors), 'access:since', now)
  publish_event('job ' .. job)
end
redis.call('HSET', name, 'access:last', now)
return now - since
