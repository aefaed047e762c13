-- Ends an output of which everything is written.
--
-- ARGV[1]  job
-- ARGV[2]  token
--
-- Returns 1, or 0 where another replica has taken over, which then does the same.

run_when_full()
if not writes_output(ARGV[1], ARGV[2]) then
  return 0
end
redis.call('HDEL', key('job', ARGV[1]), 'output:error', 'output:since')
end_output(ARGV[1])
return 1
