"""Adding entries to the replicated log."""
