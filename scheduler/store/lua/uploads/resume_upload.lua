-- Resumes an interrupted upload under a new job id, which fences off any call that is still writing to the old id.
--
-- ARGV[1]  request id
-- ARGV[2]  old job id
-- ARGV[3]  new job id
-- ARGV[4]  number of items that the client expects to be staged
-- ARGV[5]  milliseconds of inactivity after which the upload expires
--
-- Returns 1, or 0 if the upload is gone or has a different number of items.

local old, new = ARGV[2], ARGV[3]
if not is_uploading(old) or redis.call('LLEN', key('job', old, 'ids')) ~= tonumber(ARGV[4]) then
  return 0
end
for _, part in ipairs({'items', 'ids', 'seen', 'done', 'results', 'folder', 'progress'}) do
  if redis.call('EXISTS', key('job', old, part)) == 1 then
    redis.call('RENAME', key('job', old, part), key('job', new, part))
  end
end
redis.call('HSET', key('uploads', 'bytes'), new, redis.call('HGET', key('uploads', 'bytes'), old))
redis.call('HDEL', key('uploads', 'bytes'), old)
redis.call('ZREM', key('uploads'), old)
redis.call('ZADD', key('uploads'), now_ms() + ARGV[5], new)
redis.call('SREM', key('uploads', 'broken'), old)
redis.call('SET', key('upload', ARGV[1]), new, 'PX', ARGV[5] + EXPIRY_MARGIN)
return 1
