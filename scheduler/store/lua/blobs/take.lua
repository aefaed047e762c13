-- Takes chores of the blob store that are due. Nobody else gets them meanwhile; they come back if they are not done.
--
-- ARGV[1]  due, trash, unnamed_weights or weights_trash
-- ARGV[2]  most chores
-- ARGV[3]  milliseconds until they come back
-- ARGV[4]  milliseconds for which they have waited at least
--
-- Returns {chore, the score by which done.lua knows it}, one after the other.

run_when_full()
local name, now = key('blobs', ARGV[1]), now_ms()
local taken = {}
for _, chore in ipairs(redis.call('ZRANGEBYSCORE', name, '-inf', whole(now - ARGV[4]), 'LIMIT', 0, ARGV[2])) do
  local back = whole(now + ARGV[3])
  redis.call('ZADD', name, back, chore)
  taken[#taken + 1] = chore
  taken[#taken + 1] = back
end
return taken
