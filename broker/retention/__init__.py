"""Deletion of old messages from the beginning of the log."""
