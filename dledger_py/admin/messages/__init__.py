"""Finds, reads and traces messages, including dead letters."""
