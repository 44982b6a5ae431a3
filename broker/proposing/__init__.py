"""The code that proposes entries for the replicated log."""
