-- Counts the items in a tenant's unfinished jobs anew, before it is told that they are too many.
--
-- ARGV[1]  tenant
--
-- Returns how many there are.

return recount_queued(ARGV[1])
