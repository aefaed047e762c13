-- Schedules a folder of weights for deletion, so that it goes if the scheduler that writes it dies.
--
-- ARGV[1]  folder in the blob store
-- ARGV[2]  milliseconds until then

redis.call('ZADD', key('blobs', 'weights_trash'), whole(now_ms() + ARGV[2]), ARGV[1])
