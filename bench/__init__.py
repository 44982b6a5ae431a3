"""Benchmarks of throughput, latency and CPU time."""
