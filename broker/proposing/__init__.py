"""The code that proposes entries to the replicated log."""
