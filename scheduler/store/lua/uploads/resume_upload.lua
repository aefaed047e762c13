-- Takes over an upload that broke off, under the id of another job, so that a call that still writes to the old one
-- writes nothing more.
--
-- ARGV[1]  request id
-- ARGV[2]  job that the upload was to become
-- ARGV[3]  job that it is to become now
-- ARGV[4]  items that the client goes on after
-- ARGV[5]  milliseconds until the upload expires unless it goes on
--
-- Returns 1, or 0 where the upload is gone or has gone on meanwhile.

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
redis.call('SET', key('upload', ARGV[1]), new, 'PX', ARGV[5] + SURPLUS)
return 1
