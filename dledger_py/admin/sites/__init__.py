"""Switches between sites, and recovers the messages that a promotion has lost."""
