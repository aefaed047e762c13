-- Marks an upload as interrupted. Its client can resume it until it expires or is evicted. An upload that cannot be
-- resumed, for example because its request id now points to another upload, is discarded.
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
