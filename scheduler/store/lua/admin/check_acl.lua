-- Tests which commands scripts may run, by trying each on a scratch key that is then deleted.
--
-- ARGV[1..]  names of commands
--
-- Returns {commands that the ACL denies on our keys, commands that are unknown or not allowed in scripts}.

local MOST_ARGUMENTS = 6

local refused, unknown = {}, {}

local function try(command)
  local place = command == 'PUBLISH' and key('events') or key('rights')
  local arguments = {}
  while #arguments <= MOST_ARGUMENTS do
    local answer = redis.pcall(command, unpack(arguments))
    local text = type(answer) == 'table' and answer.err or ''
    -- Redis checks the number of arguments before the permissions, so add arguments until it is right. Their values do
    -- not matter.
    if not string.find(text, 'Wrong number of args', 1, true) then
      if string.find(text, "executing the script can't", 1, true) or string.find(text, 'ACL failure', 1, true)
        or string.find(text, 'NOPERM', 1, true) then
        refused[#refused + 1] = command
      elseif string.find(text, 'command called from', 1, true) or string.find(text, 'not allowed from script', 1, true) then
        unknown[#unknown + 1] = command
      end
      return
    end
    arguments[#arguments + 1] = place
  end
end

for _, command in ipairs(ARGV) do
  try(command)
  redis.pcall('DEL', key('rights'))
end
return {refused, unknown}
