-- Adds ranges for the next entries of a job's manifest: lines, files or shards.
--
-- @job
-- @first     entries that the job has so far; nothing happens otherwise, so that none is added twice or left out
-- @count     entries in the ranges
-- @notes     JSON object with the reader's fields of the job: tail, last, skipped, cursor and findings
-- ARGV[REST.. in fours]  the ranges, as `append` takes them
--
-- Returns OK; MOVED: the job has another number of entries; GONE: there is no such job, or it expects no items.

local name = key('job', job)
local expanding, planned = unpack(redis.call('HMGET', name, 'expanding', 'ranges:planned'))
if not expanding or not is_active(job) then
  return 'GONE'
end
if (planned or '0') ~= first then
  return 'MOVED'
end
redis.call('HINCRBY', name, 'ranges:planned', count)
redis.call('HDEL', name, 'hindrance', 'reading', 'reader_deaths')
for field, value in pairs(cjson.decode(notes)) do
  redis.call('HSET', name, field, value)
end
append(job, REST, 0, false)
return 'OK'
