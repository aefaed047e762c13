-- Renews the lock on an output that is being written.
--
-- ARGV[1]  job
-- ARGV[2]  token
-- ARGV[3]  milliseconds for which the lock lasts without a further renewal
--
-- Returns 1, or 0 where another replica has taken over.

run_when_full()
if not writes_output(ARGV[1], ARGV[2]) then
  return 0
end
schedule_output(ARGV[1], now_ms() + tonumber(ARGV[3]))
return 1
