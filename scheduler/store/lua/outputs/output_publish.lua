-- Records that the next staged parts of a job of ranges have been moved from their hidden names to their final names,
-- and unlocks the output.
--
-- ARGV[1]    job
-- ARGV[2]    token
-- ARGV[3]    number of results in the parts
-- ARGV[4..]  each part's new entry in the output's manifest, as JSON
--
-- Returns 1, or 0 if another scheduler has taken over, which then publishes the same parts.

run_when_full()
local name = key('job', ARGV[1])
if not writes_output(ARGV[1], ARGV[2]) then
  return 0
end
local first = redis.call('HINCRBY', name, 'output:published', #ARGV - 3) - (#ARGV - 3)
for place = 4, #ARGV do
  redis.call('LSET', name .. ':parts', first + place - 4, ARGV[place])
end
redis.call('HINCRBY', name, 'output:staged', 0 - ARGV[3])
redis.call('HDEL', name, 'output:token', 'output:error', 'output:since')
schedule_output(ARGV[1], now_ms())
publish_event('job ' .. ARGV[1])
return 1
