-- Keeps a drawn result for the status pages that look at it now, and drops the oldest ones.
--
-- ARGV[1]  whose page: a tenant, or * for those who see all
-- ARGV[2]  its name, which sorts by time
-- ARGV[3]  its job
-- ARGV[4]  what it is, as JSON
-- ARGV[5]  the JPEG
-- ARGV[6]  most pictures that are kept
-- ARGV[7]  milliseconds for which they are kept unless somebody looks again
--
-- Returns 1, or 0 where the job was deleted.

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
