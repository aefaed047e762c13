-- Schedules a folder of weights for deletion, so that it is cleaned up if the scheduler that writes it dies.
-- `name_weights.lua` cancels the deletion.
--
-- ARGV[1]  folder in the blob store
-- ARGV[2]  milliseconds until the deletion

redis.call('ZADD', key('blobs', 'weights_trash'), whole(now_ms() + ARGV[2]), ARGV[1])
