"""Benchmarks of order per message group, priorities and lite topics. See `__main__`."""
