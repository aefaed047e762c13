-- Notes that a segment of a job's results lies in the blob store, and takes those results out of the stream.
--
-- ARGV[1]  job
-- ARGV[2]  what job:{j}:archiving was set to after the results were read; where it is there no more, Redis may have gone
--          back to before them
-- ARGV[3]  position of the first result
-- ARGV[4]  position of the last one
-- ARGV[5]  the segment's file
-- ARGV[6]  its bytes
-- ARGV[7]  bytes by which Redis holds less
-- ARGV[8]  most bytes of a tenant in the blob store
-- ARGV[9]  name of the folder in the blob store that the scheduler takes for that of this Redis
--
-- Returns OK; STALE: the job is gone, another replica was faster, or Redis has another folder; FULL: over that limit.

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
  redis.call('PEXPIREAT', name .. ':segments', expire + SURPLUS)
end
return 'OK'
