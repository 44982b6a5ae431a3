"""Encodes and decodes frames, headers and stored messages, without I/O, clocks or logging."""
