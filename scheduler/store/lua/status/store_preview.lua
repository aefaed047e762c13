-- Stores an annotated result image for a status page, and deletes the oldest images beyond the limit.
--
-- ARGV[1]  the page's tenant, or * for the page of all tenants
-- ARGV[2]  the image's name, which sorts by time
-- ARGV[3]  its job
-- ARGV[4]  its description, as JSON
-- ARGV[5]  the JPEG
-- ARGV[6]  maximum images to keep
-- ARGV[7]  time to live of the images in milliseconds; list_previews.lua extends it
--
-- Returns 1, or 0 if the job was deleted.

if redis.call('EXISTS', key('job', ARGV[3])) == 0 then
  return 0
end
local names, data = key('pictures', ARGV[1]), key('pictures', ARGV[1], 'data')
redis.call('ZADD', names, 0, ARGV[2] .. ' ' .. ARGV[3] .. ' ' .. ARGV[4])
redis.call('HSET', data, ARGV[2], ARGV[5])
for _, entry in ipairs(redis.call('ZRANGE', names, 0, 0 - ARGV[6] - 1)) do
  redis.call('ZREM', names, entry)
  redis.call('HDEL', data, split(entry, ' ')[1])
end
redis.call('PEXPIRE', names, ARGV[7])
redis.call('PEXPIRE', data, ARGV[7])
return 1
