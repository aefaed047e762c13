-- Moves an output on by a part, whose files are complete, and unlocks it.
--
-- ARGV[1]  job
-- ARGV[2]  token
-- ARGV[3]  cursor after the part's last result
-- ARGV[4]  number of results in the part
-- ARGV[5]  what the manifest says of the part
--
-- Returns 1, or 0 where another replica has taken over, which then writes the same part.

run_when_full()
local name = key('job', ARGV[1])
if not writes_output(ARGV[1], ARGV[2]) then
  return 0
end
redis.call('RPUSH', name .. ':parts', ARGV[5])
redis.call('HSET', name, 'output:cursor', ARGV[3], 'output:wanted', ARGV[4])
redis.call('HINCRBY', name, 'output:parts', 1)
redis.call('HINCRBY', name, 'output:written', ARGV[4])
redis.call('HDEL', name, 'output:token', 'output:error', 'output:since')
redis.call('ZADD', key('outputs'), now_ms(), ARGV[1])
tell('job ' .. ARGV[1])
return 1
