-- Tries commands on a key of its own, which is deleted again.
--
-- ARGV[1..]  names of commands
--
-- Returns the names of those that the user may not run on our keys.

local MOST_ARGUMENTS = 6

local function refuses(command)
  local place = command == 'PUBLISH' and key('events') or key('rights')
  local arguments = {}
  while #arguments <= MOST_ARGUMENTS do
    local answer = redis.pcall(command, unpack(arguments))
    local text = type(answer) == 'table' and answer.err or ''
    -- Whether it has the right arguments is looked at first; whether they make sense does not matter.
    if not string.find(text, 'Wrong number of args', 1, true) then
      return string.find(text, "executing the script can't", 1, true) or string.find(text, 'ACL failure', 1, true)
        or string.find(text, 'NOPERM', 1, true)
    end
    arguments[#arguments + 1] = place
  end
end

local refused = {}
for _, command in ipairs(ARGV) do
  if refuses(command) then
    refused[#refused + 1] = command
  end
  redis.pcall('DEL', key('rights'))
end
return refused
