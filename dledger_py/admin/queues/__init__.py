"""Decides which broker groups have a topic's queues, and changes that without losing order."""
