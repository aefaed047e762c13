-- Appends records to a stream's log, together with the status, checkpoint and events that follow from them.
--
-- ARGV[1]  stream
-- ARGV[2]  token
-- ARGV[3]  number of this commit within the lease, from 1, which makes retries safe
-- ARGV[4]  maximum bytes of the log
-- ARGV[5]  serialized StreamStatus
-- ARGV[6]  serialized StreamRecord of the latest frame, with its checkpoint and without results
-- ARGV[7]  placement; '' for none
-- ARGV[8]  preview; '' to keep the previous one
-- ARGV[9]  number of records
-- ARGV[10..]  serialized StreamRecords, then their webhook events
--
-- Returns 1, or 0 if the lease is lost or Redis has lost earlier commits.

local stream = ARGV[1]
local name = key('stream', stream)
if not holds_stream(stream, ARGV[2]) then
  return 0
end
local ahead = ARGV[3] - redis.call('HGET', name, 'commits')
if ahead ~= 1 then
  return ahead == 0 and 1 or 0
end
redis.call('HSET', name, 'commits', ARGV[3], 'status', ARGV[5], 'latest', ARGV[6])
redis.call('HDEL', name, 'cause')
if ARGV[7] ~= '' then
  redis.call('HSET', key('streams', 'placed'), stream, ARGV[7])
end
if ARGV[8] ~= '' then
  redis.call('SET', name .. ':preview', ARGV[8], 'PX', redis.call('HGET', name, 'retention'))
end
for place = 10, 9 + ARGV[9] do
  append_log(stream, 'records', ARGV[place], tonumber(ARGV[4]))
end
for place = 10 + ARGV[9], #ARGV do
  append_log(stream, 'events', ARGV[place], ARGV[4] / 4)
end
return 1
