-- Sets fields of a stream's hash, such as the cursor of its output, if the lease holds.
--
-- ARGV[1]  stream
-- ARGV[2]  token
-- ARGV[3.. in pairs]  field, value
--
-- Returns 1, or 0 if the lease is lost.

run_when_full()
if not holds_stream(ARGV[1], ARGV[2]) then
  return 0
end
redis.call('HSET', key('stream', ARGV[1]), unpack(ARGV, 3))
return 1
