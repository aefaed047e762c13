-- Removes completed blob store chores (jobs to archive, or files and folders to delete) from their queue, unless they
-- were rescheduled after take.lua returned them.
--
-- ARGV[1]  the queue: due, copies, trash or weights_trash
-- ARGV[2.. in twos]  chore, and its score from take.lua

local name = key('blobs', ARGV[1])
for place = 2, #ARGV, 2 do
  local score = redis.call('ZSCORE', name, ARGV[place])
  if score and tonumber(score) == tonumber(ARGV[place + 1]) then
    redis.call('ZREM', name, ARGV[place])
  end
end
return 1
