-- The beginning of every script: names of keys, time, and the steps that several scripts share.
--
-- KEYS[1]  the hash tag of all keys; the scripts make every other name from it (keys.py lists them), which a Redis
--          Cluster allows because all of them stand in its slot
-- KEYS[2]  a key that never exists: for it a cluster refuses scripts while it moves the slot (`Store.run`)
--
-- Time is Redis's own, so that the clocks of the scheduler's replicas do not matter.

-- Values of zoofleet.v1.Job.State.
local QUEUED, RUNNING, SUCCEEDED, FAILED, CANCELLED = 1, 2, 3, 4, 5
-- Values of google.rpc.Code.
local DEADLINE_EXCEEDED, ABORTED = 4, 10
-- Results that a job is taken to have at least while its items are being listed, so that a few early errors do not end
-- it.
local LEAST_EXPECTED = 1000
-- Number of lost workers from which on an item runs with no other item beside it.
local QUARANTINE_ATTEMPTS = 2
-- Names the lanes of items that must run alone, in the place of a tenant; no tenant can have this name.
local QUARANTINE = '~'
-- Scores of entries order by priority, then by job, then by task: -priority * PRIORITY_STEP + sequence * JOB_STEP + 2 *
-- task, which is exact in a double. An entry that was handed back has one less, and so goes before the rest.
local PRIORITY_STEP, JOB_STEP = 2 ^ 44, 32
-- Milliseconds after which a beat proves that a worker lives: an earlier one may have been under way when it died.
local PROOF_MS = 500
-- Milliseconds for which the ends of worker processes are remembered.
local MEMORY = 600 * 1000
-- Milliseconds for which data outlive the index entry by which a sweep unlinks them. A sweep's UNLINK frees them in the
-- background, while Redis frees what expires by itself at once, however large, and serves nobody meanwhile.
local SURPLUS = 3600 * 1000
-- Added to the score in `expanding` of a job with shards or skip_done. To older schedulers, its hold never lapses.
local RESERVED = 2 ^ 50
-- Added for each feature level above 3 to a time in `expanding`, `outputs` and `streams:leases`. A scheduler looks only at the
-- ranges up to its own LEVEL, so it never finds newer work due.
local LEVEL_STEP = 1e14
-- Bytes of a job's bitmap that are looked at in one step.
local PAGE = 4096
-- Items that a command stores; Lua's unpack gives back some thousands of values at most.
local STEP = 256
-- Results, and bytes of results, that go to the blob store together; `archiver.py` has the same.
local SEGMENT_RESULTS, SEGMENT_BYTES = 2000, 4 * 1024 * 1024

local root = KEYS[1]

-- Without a table, which would cost as much as the command that the name is for.
local function key(first, second, third)
  if third then
    return root .. ':' .. first .. ':' .. second .. ':' .. third
  end
  return second and root .. ':' .. first .. ':' .. second or root .. ':' .. first
end

local function level_offset(level)
  return math.max((tonumber(level) or 3) - 3, 0) * LEVEL_STEP
end

local function now_us()
  local time = redis.call('TIME')
  return time[1] * 1000000 + time[2]
end

local function now_ms()
  return math.floor(now_us() / 1000)
end

-- A whole number as text; tostring would write large ones with an exponent.
local function whole(number)
  return string.format('%.0f', number)
end

-- Returns what is added to a job's time in `expanding`.
local function expanding_offset(job, is_reserved)
  local offset = level_offset(redis.call('HGET', key('job', job), 'level'))
  return (is_reserved or offset > 0) and RESERVED + offset or 0
end

-- The id of this server's process, which is another one after a failover or a restart; '' where INFO is refused.
local function process_id()
  local fields = redis.pcall('INFO', 'server')
  return type(fields) == 'string' and string.match(fields, 'run_id:(%w+)') or ''
end

-- Has Redis carry this script out although its memory is full: what keeps workers and leases, or gives room back, must
-- not be refused. Redis refuses only scripts whose first write may take room, and this one takes none.
local function run_when_full()
  redis.call('DEL', KEYS[2])
end

local function tell(message)
  redis.call('PUBLISH', key('events'), message)
end

local function split(text, separator)
  local fields = {}
  for field in string.gmatch(text, '[^' .. separator .. ']+') do
    fields[#fields + 1] = field
  end
  return fields
end
