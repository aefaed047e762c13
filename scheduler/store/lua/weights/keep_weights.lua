-- Starts a new grace period for those of these custom weights that have no name.
--
-- ARGV[1..]  digests

run_when_full()
local now = now_ms()
for _, digest in ipairs(ARGV) do
  redis.call('ZADD', key('blobs', 'unnamed_weights'), 'XX', now, digest)
end
