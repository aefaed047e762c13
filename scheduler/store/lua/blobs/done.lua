-- Ends chores of the blob store, except those that came up again since they were taken.
--
-- ARGV[1]  due, trash or weights_trash
-- ARGV[2.. in twos]  chore, its score

local name = key('blobs', ARGV[1])
for place = 2, #ARGV, 2 do
  local score = redis.call('ZSCORE', name, ARGV[place])
  if score and tonumber(score) == tonumber(ARGV[place + 1]) then
    redis.call('ZREM', name, ARGV[place])
  end
end
return 1
