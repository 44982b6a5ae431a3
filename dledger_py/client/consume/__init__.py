"""Internal: the pull consumer's queue assignment and queue readers."""
