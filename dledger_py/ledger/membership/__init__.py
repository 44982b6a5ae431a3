"""Tracks and changes the members of a group, including moves and standby sites."""
