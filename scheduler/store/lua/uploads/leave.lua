-- Leaves an upload that broke off to whoever comes back for it, until it expires or its room is needed. One that nobody
-- will find, since another one has its request id, is dropped.
--
-- ARGV[1]  job

run_when_full()
local job = ARGV[1]
local progress = redis.call('GET', key('job', job, 'progress'))
if progress and redis.call('GET', key('upload', split(progress, ' ')[1])) == job then
  redis.call('SADD', key('uploads', 'broken'), job)
elseif redis.call('ZSCORE', key('uploads'), job) then
  discard(job)
end
return 1
