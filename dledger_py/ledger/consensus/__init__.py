"""Runs the Raft core, and applies what it commits. Start with `driver`."""
