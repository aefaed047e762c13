-- Points a dead letter to the copy of its item, and releases its job's files.
--
-- ARGV[1]  the dead letter's id
-- ARGV[2]  the file that prepare_copy.lua returned
--
-- Returns 1, or 0 if the letter is gone or already uses the copy.

local name, copy = key('letter', ARGV[1]), ARGV[2]
local tenant, job, file, size = unpack(redis.call('HMGET', name, 'tenant', 'job', 'file', 'item_bytes'))
if not tenant or file == copy then
  return 0
end
redis.call('HSET', name, 'item', '\0' .. size .. ':' .. copy, 'file', copy)
count_blobs('items/' .. letter_folder(ARGV[1]), tenant, tonumber(size))
count_letters_of(copy, job, 1)
count_letters_of(file, job, -1)
return 1
