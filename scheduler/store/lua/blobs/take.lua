-- Takes due chores from one of the blob store's queues: jobs to archive, or files, folders or weights to delete. They
-- are hidden from other schedulers for a while, and become due again unless they are completed.
--
-- ARGV[1]  the queue: due, copies (of dead letters' items), trash, unnamed_weights or weights_trash
-- ARGV[2]  maximum chores
-- ARGV[3]  milliseconds for which the chores are hidden
-- ARGV[4]  minimum milliseconds for which a chore must have been due
--
-- Returns {chore, score, ...}. done.lua needs the scores.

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
