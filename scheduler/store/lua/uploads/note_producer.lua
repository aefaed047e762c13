-- Confirms items of a producer that add nothing to the job, unless Redis has lost earlier writes.
--
-- @job
-- @position  the job's position, as far as the caller knows
-- @producer
-- @since     the producer's position before these items
-- @reached   its position after them
--
-- Returns {the job's position, the producer's position}, or nil if the job has no receipts to compare items with.

run_when_full()
local input, current = unpack(redis.call('HMGET', key('job', job), 'input', 'position'))
if not (is_open(job) or input == 'closed' and redis.call('EXISTS', key('job', job, 'items')) == 1) then
  return nil
end
local is_intact = tonumber(current) >= tonumber(position) and producer_position(job, producer) >= tonumber(since)
return {tonumber(current), producer_position(job, producer, is_intact and reached)}
