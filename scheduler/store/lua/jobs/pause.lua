-- Takes a job's entries out of the lanes until it is resumed. What is leased goes on.
--
-- ARGV[1]  job
--
-- Returns OK; MISSING: no such job; FINISHED.

local job = ARGV[1]
local name = key('job', job)
if redis.call('EXISTS', name) == 0 then
  return 'MISSING'
end
if not is_active(job) then
  return 'FINISHED'
end
pause_job(job, 1)
return 'OK'
