"""Deletes old messages from the beginning of the log."""
