-- The event pictures of camera streams. `keys.py` describes their keys.

-- Returns the keys of a stream's index and JPEGs. With the uid, a later stream of the same name never finds them.
local function picture_keys(stream)
  local index = key('stream', stream, 'pictures:' .. redis.call('HGET', key('stream', stream), 'uid'))
  return index, index .. ':jpegs'
end

-- Drops a stream's oldest pictures beyond their retention or `max_bytes`, if given. The newest frame always fits.
local function trim_pictures(stream, max_bytes)
  local name = key('stream', stream)
  local retention, count, bytes = unpack(redis.call('HMGET', name, 'pictures:retention', 'pictures:count', 'pictures:bytes'))
  if tonumber(count or 0) == 0 then
    return
  end
  local index, jpegs = picture_keys(stream)
  local oldest = now_ms() - retention
  count, bytes = tonumber(count), tonumber(bytes)
  for _ = 1, 200 do -- bounds the step; the next renewal continues
    local first = redis.call('XRANGE', index, '-', '+', 'COUNT', 1)[1]
    if not first then
      count, bytes = 0, 0
      break
    end
    local stored, events, size = tonumber(first[2][2]), tonumber(first[2][4]), tonumber(first[2][6])
    if stored > oldest then
      if not max_bytes or bytes <= max_bytes or bytes == size then
        break
      end
      redis.call('HINCRBY', name, 'pictures:evicted', events)
    end
    redis.call('XTRIM', index, 'MAXLEN', redis.call('XLEN', index) - 1)
    redis.call('HDEL', jpegs, first[1])
    count, bytes = count - events, bytes - size
  end
  redis.call('HSET', name, 'pictures:count', whole(count), 'pictures:bytes', whole(bytes))
  -- For when a 0.3 scheduler, which does not know these keys, deletes the stream.
  local expiry = whole(now_ms() + retention)
  redis.call('PEXPIREAT', index, expiry)
  redis.call('PEXPIREAT', jpegs, expiry)
end

-- Stores the pictures of one frame's `events` events. `time` is the frame's, in microseconds.
local function add_pictures(stream, time, events, marks, frames, max_bytes)
  local name, index, jpegs = key('stream', stream), picture_keys(stream)
  if redis.call('XLEN', index) == 0 then -- also if the keys expired while no scheduler ran
    redis.call('HSET', name, 'pictures:count', 0, 'pictures:bytes', 0)
  end
  local size = #marks + #frames
  redis.call('XADD', index, time .. '-0', 'stored', whole(now_ms()), 'events', events, 'bytes', size, 'marks', marks)
  redis.call('HSET', jpegs, time .. '-0', frames)
  redis.call('HINCRBY', name, 'pictures:count', events)
  redis.call('HINCRBY', name, 'pictures:bytes', size)
  trim_pictures(stream, max_bytes)
end
