-- Looks up custom weights. Weights without a name get a new grace period, since a job is about to refer to them.
--
-- ARGV[1]  tenant
-- ARGV[2]  name, such as resnet18@parts
-- ARGV[3]  digest; '' to look up the name
--
-- Returns {serialized CustomWeights, folder in the blob store}, or nil.

local digest = ARGV[3] ~= '' and ARGV[3] or redis.call('HGET', key('tenant', ARGV[1], 'weights'), ARGV[2])
if not digest or redis.call('EXISTS', key('weights', digest)) == 0 then
  return nil
end
run_when_full()
redis.call('ZADD', key('blobs', 'unnamed_weights'), 'XX', now_ms(), digest)
if ARGV[3] ~= '' then -- at the quota, the earlier versions that nobody pins go first
  redis.call('HSET', key('weights', digest), 'used', whole(now_ms()))
end
return redis.call('HMGET', key('weights', digest), 'info', 'folder')
