"""Runs build tools and third-party servers for the tests, chaos scenarios and benchmarks."""
