-- Registers a dead letter's own folder in the blob store, so that the copy of its item is not deleted as an orphan.
--
-- ARGV[1]  the dead letter's id
--
-- Returns {the reference to its item, the file for the copy}, or nil if the letter is gone.

local tenant, item = unpack(redis.call('HMGET', key('letter', ARGV[1]), 'tenant', 'item'))
if not tenant then
  return nil
end
count_blobs('items/' .. letter_folder(ARGV[1]), tenant, 0)
return {item, letter_folder(ARGV[1]) .. '/item'}
