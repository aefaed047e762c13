-- Gives a replica the output that has waited longest, to write the next part of it. Others leave it alone until the lock
-- expires; what keeps parts from being written twice in Redis's books is the token.
--
-- ARGV[1]  milliseconds for which the lock lasts without a renewal
--
-- Returns nothing where no output has anything to write; {job, token, 1 if a part is overdue}; or
-- {''} where there are more to look at.

run_when_full()
-- Outputs that are looked at in one step.
local LIMIT = 100
-- Milliseconds after which an output without enough results for a part is looked at again.
local PAUSE = 1000

-- Reserves a job's folder unless another job writes there. Only a job of dead letters does not have it from the start.
local function take_folder(job)
  local folder = redis.call('HGET', key('job', job), 'output:folder')
  local owner = redis.call('HGET', key('outputs', 'folders'), folder)
  if owner and owner ~= job and has_output_to_come(owner) then
    return false
  end
  redis.call('HSET', key('outputs', 'folders'), folder, job)
  return true
end

local due, since = {}, {}
for level = 2, LEVEL do
  local offset = level == 2 and 0 or EXTENDED_OUTPUT + level_offset(level)
  local found =
    redis.call('ZRANGEBYSCORE', key('outputs'), whole(offset), whole(offset + now_ms()), 'WITHSCORES', 'LIMIT', 0, LIMIT)
  for place = 1, #found, 2 do
    due[#due + 1], since[found[place]] = found[place], found[place + 1] - offset
  end
end
table.sort(due, function(one, other) return since[one] < since[other] end)
for _, job in ipairs(due) do
  local rule, committed, written, wanted, staged = unpack(
    redis.call('HMGET', key('job', job), 'output:rule', 'committed', 'output:written', 'output:wanted', 'output:staged'))
  local overdue = now_ms() >= (tonumber(redis.call('HGET', key('job', job), 'output:due')) or math.huge)
  if overdue then
    wanted = 1
  end
  if not rule then
    redis.call('ZREM', key('outputs'), job) -- deleted by a scheduler that knows no outputs
  elseif is_active(job) and committed - (written or 0) < tonumber(wanted or 1) and not waits_for_output(job)
    and (staged or '0') == '0' or not take_folder(job) then
    schedule_output(job, now_ms() + PAUSE)
  else
    -- The time, so that no token is given twice, not even where Redis has lost data.
    local token = whole(now_us())
    redis.call('HSET', key('job', job), 'output:token', token)
    schedule_output(job, now_ms() + tonumber(ARGV[1]))
    return {job, token, overdue and 1 or 0}
  end
end
return #due >= LIMIT and {''} or nil
