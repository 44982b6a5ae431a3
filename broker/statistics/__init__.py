"""Counters, rates and latency measurements for operators."""
