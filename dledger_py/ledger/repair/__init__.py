"""Finds damage, repairs or replaces a member's log, and recovers a group that is lost."""
