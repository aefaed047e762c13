-- Takes over a stream's lease, even if another scheduler holds it.
--
-- @stream
-- @uid
-- @milliseconds  how long the lease lasts
--
-- Returns the stream's hash with its new token, or nil if the stream is gone.

run_when_full()
local name = key('stream', stream)
if redis.call('HGET', name, 'uid') ~= uid then
  return nil
end
redis.call('HSET', name, 'token', whole(now_us()), 'commits', 0)
set_stream_lease(stream, now_ms() + milliseconds)
publish_event('streams')
return redis.call('HGETALL', name)
