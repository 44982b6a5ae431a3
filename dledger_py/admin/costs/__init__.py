"""Finds what a change would drop, strand or reorder, and refuses it unless it is forced."""
