"""The handler for client heartbeats."""
