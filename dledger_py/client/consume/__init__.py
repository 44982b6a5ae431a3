"""Internal: queue assignment, queue readers and pop bookkeeping."""
