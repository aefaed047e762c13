-- Lists the annotated result images of a status page, oldest first, and removes the images of deleted jobs.
--
-- ARGV[1]  the page's tenant, or * for the page of all tenants
-- ARGV[2]  new time to live of the images, in milliseconds
-- ARGV[3]  1 to ask the schedulers to draw new images, else 0
--
-- Returns a string 'NAME JOB DESCRIPTION' for each image. The description is JSON.

local names, data = key('pictures', ARGV[1]), key('pictures', ARGV[1], 'data')
local found = {}
for _, entry in ipairs(redis.call('ZRANGE', names, 0, -1)) do
  local name, job = unpack(split(entry, ' '))
  if redis.call('EXISTS', key('job', job)) == 1 then
    found[#found + 1] = entry
  else
    redis.call('ZREM', names, entry)
    redis.call('HDEL', data, name)
  end
end
redis.call('PEXPIRE', names, ARGV[2])
redis.call('PEXPIRE', data, ARGV[2])
if ARGV[3] == '1' then
  publish_event('look ' .. ARGV[1])
end
return found
