-- Items and their ids.

-- Bytes above which scripts touch an item no more than they must: Lua copies and hashes every string that it makes, and Redis
-- does nothing else meanwhile.
local LARGE_ITEM = 8 * 1024

-- Returns an item as it is stored, with its id in front, as protobuf's field 1: in the list of a long job's ids, one is
-- found the later the further on it stands. References to the blob store stay as they are, since schedulers of earlier
-- versions read them as well. So do large items, whose copy costs more than the search.
local function with_id(item, id)
  local size = #id < 128 and string.char(#id) or string.char(128 + #id % 128, math.floor(#id / 128))
  local field = '\10' .. size .. id
  if string.byte(item) == 0 or #field + #item > LARGE_ITEM then
    return item
  end
  return field .. item
end

-- Returns an item without its id, and the id; only the item where its id stands in the list alone.
local function without_id(item)
  if string.byte(item) ~= 10 then
    return item
  end
  local size, first = string.byte(item, 2), 3
  if size >= 128 then
    size, first = size - 128 + 128 * string.byte(item, 3), 4
  end
  return string.sub(item, first + size), string.sub(item, first, first + size - 1)
end

local function read_varint(data, place)
  local number, factor = 0, 1
  repeat
    local byte = string.byte(data, place) or 0
    number, factor, place = number + byte % 128 * factor, factor * 128, place + 1
  until byte < 128
  return number, place
end

-- Returns an item's field `source` with its tag, or '' if it has none or is in the blob store. Appended to a stored
-- status, it becomes the source of that result.
local function source_field(item)
  local SOURCE_TAG, place = 15 * 8 + 2, 1
  while place <= #item do
    local tag, after = read_varint(item, place)
    if tag < 8 or (tag % 8 ~= 0 and tag % 8 ~= 2) then
      break
    end
    local size, data = read_varint(item, after)
    if tag == SOURCE_TAG then
      return string.sub(item, place, data + size - 1)
    end
    place = data + (tag % 8 == 2 and size or 0)
  end
  return ''
end

-- See 16_ranges.lua.
local function is_range(job, index)
  return redis.call('HEXISTS', key('job', job, 'items'), 'open:' .. index) == 1
end
