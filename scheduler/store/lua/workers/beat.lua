-- Notes a worker's heartbeat.
--
-- ARGV[1]  worker
-- ARGV[2]  instance id of its process
-- ARGV[3]  serialized WorkerStatus
-- ARGV[4]  milliseconds of silence after which it is given up
-- ARGV[5]  optional: 1 if this scheduler can reach the worker, and so supplies it
-- ARGV[6]  optional: 1 if other schedulers need not read it before their next sweep
--
-- Returns 1 where an operator wants it to drain, else 0; -1 where this process is not registered.

run_when_full()
local name = key('worker', ARGV[1])
if redis.call('HGET', name, 'instance') ~= ARGV[2] then
  return -1
end
local now = now_ms()
redis.call('HSET', name, 'status', ARGV[3], 'beat', now, 'host', ARGV[5] == '1' and whole(now) .. ' ' .. LEVEL or '')
if redis.call('HDEL', name, 'suspect') == 1 then
  tell('work')
end
redis.call('PEXPIRE', name, ARGV[4])
forgive(ARGV[2])
if ARGV[6] ~= '1' then
  tell('worker ' .. ARGV[1])
end
return redis.call('HEXISTS', name, 'drain')
