-- Reads results of a job in the order in which they were committed.
--
-- ARGV[1]  job
-- ARGV[2]  position of the last one that the reader has, 0 for none
-- ARGV[3]  most results
-- ARGV[4]  bytes after which no further one is read
--
-- Returns the job's fields, none where there is no such job, and {position, serialized result} or {position, serialized
-- status, task, item id} for each result, which may be none; the file of the segment in the blob store that has the next
-- result in their place, where it is there.

local name, position = key('job', ARGV[1]), tonumber(ARGV[2])
local job = redis.call('HGETALL', name)
local segment = redis.call('ZRANGEBYSCORE', name .. ':segments', position + 1, '+inf', 'LIMIT', 0, 1)[1]
if segment then
  return {job, segment}
end
local found, bytes = {}, 0
while #found < tonumber(ARGV[3]) and bytes < tonumber(ARGV[4]) do
  position = position + 1
  local entry = redis.call('XRANGE', name .. ':results', position .. '-0', '+', 'COUNT', 1)[1]
  if not entry then
    break
  end
  local field, data, _, place, _, id = unpack(entry[2])
  if field == 'r' then
    found[#found + 1] = {position, data}
  else
    local task, index = unpack(split(place, ':'))
    id = id or redis.call('LINDEX', name .. ':ids', index) or ''
    found[#found + 1] = {position, data, tonumber(task), id}
  end
  bytes = bytes + #data
end
return {job, found}
