-- Marks that results of a job that were just read are on their way to the blob store, which gives Redis room.
--
-- ARGV[1]  job
-- ARGV[2]  the mark, which archive.lua looks for
-- ARGV[3]  milliseconds for which it lasts

run_when_full()
redis.call('SET', key('job', ARGV[1], 'archiving'), ARGV[2], 'PX', ARGV[3])
return 1
