-- Records that a segment (a file of consecutive results) of a job is in the blob store, and removes those results from
-- Redis.
--
-- ARGV[1]  job
-- ARGV[2]  the mark that mark.lua set after the results were stored. If it is gone, Redis may have rolled back to before
--          those results.
-- ARGV[3]  position of the first result
-- ARGV[4]  position of the last result
-- ARGV[5]  the segment's file
-- ARGV[6]  size of that file in bytes
-- ARGV[7]  bytes that are freed in Redis
-- ARGV[8]  maximum bytes per tenant in the blob store
-- ARGV[9]  name of the blob store folder that the scheduler uses; it must match `blobs:store`
--
-- Returns OK; STALE if the job or the mark is gone, another scheduler has archived these results, or the folder does
-- not match; or FULL if the tenant's quota would be exceeded.

run_when_full()
local job, last, size, bytes = ARGV[1], ARGV[4], tonumber(ARGV[6]), tonumber(ARGV[7])
local name = key('job', job)
local tenant, stored, held, request, expire =
  unpack(redis.call('HMGET', name, 'tenant', 'archived', 'result_bytes', 'request', 'expire'))
if redis.call('GET', key('blobs', 'store')) ~= ARGV[9] then
  return 'STALE'
end
if not tenant or redis.call('GET', name .. ':archiving') ~= ARGV[2] or (stored or 0) + 1 ~= tonumber(ARGV[3]) then
  return 'STALE'
end
if tonumber(redis.call('HGET', key('blobs', 'bytes'), tenant) or 0) + size > tonumber(ARGV[8]) then
  return 'FULL'
end
bytes = math.min(bytes, tonumber(held))
redis.call('ZADD', name .. ':segments', last, ARGV[5])
redis.call('HSET', name, 'archived', last, 'result_bytes', whole(held - bytes))
redis.call('XTRIM', name .. ':results', 'MINID', (last + 1) .. '-0')
count_bytes(tenant, 0 - bytes)
count_blobs('results/' .. job, tenant, size)
if expire then
  local before, after = table.concat({job, tenant, held, request}, ':'), table.concat({job, tenant, whole(held - bytes), request}, ':')
  redis.call('ZREM', key('endings'), before)
  redis.call('ZADD', key('endings'), expire, after)
  redis.call('PEXPIREAT', name .. ':segments', expire + EXPIRY_MARGIN)
end
return 'OK'
