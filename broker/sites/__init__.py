"""Keeps a standby site: measures its lag, switches to it, and promotes it."""
