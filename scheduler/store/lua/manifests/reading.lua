-- Notes whether a scheduler is in the middle of reading a job's manifest. If another one finds the note, the first has
-- died there, perhaps because of the manifest. extend.lua clears the note and the count when it adds items.
--
-- ARGV[1]  job
-- ARGV[2]  the scheduler
-- ARGV[3]  1 if it starts to read, 0 if it has stopped
--
-- Returns how many schedulers have died while reading since the job last got items.

local name = key('job', ARGV[1])
local expanding, reading, deaths = unpack(redis.call('HMGET', name, 'expanding', 'reading', 'reader_deaths'))
if not expanding then
  return 0
end
if ARGV[3] == '1' then
  redis.call('HSET', name, 'reading', ARGV[2])
  if reading and reading ~= ARGV[2] then
    return redis.call('HINCRBY', name, 'reader_deaths', 1)
  end
elseif reading == ARGV[2] then
  redis.call('HDEL', name, 'reading')
end
return tonumber(deaths or 0)
