-- Returns the drawn results that a status page has, the oldest first, without those of deleted jobs.
--
-- ARGV[1]  whose page: a tenant, or * for those who see all
-- ARGV[2]  milliseconds for which they are kept from now on
-- ARGV[3]  1 to have schedulers draw new ones, else 0
--
-- Returns {name, a space, job, a space, and what it is as JSON} for each.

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
  tell('look ' .. ARGV[1])
end
return found
