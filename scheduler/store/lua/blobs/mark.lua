-- Sets a temporary key (the mark) before a job's results are read for archiving. If archive.lua finds it gone, Redis
-- may have rolled back to before those results. This runs even if Redis is out of memory, because archiving frees
-- memory.
--
-- ARGV[1]  job
-- ARGV[2]  the mark, which archive.lua looks for
-- ARGV[3]  the mark's time to live in milliseconds
--
-- Returns the position of the last result that the mark covers.

run_when_full()
redis.call('SET', key('job', ARGV[1], 'archiving'), ARGV[2], 'PX', ARGV[3])
return last_position(ARGV[1])
