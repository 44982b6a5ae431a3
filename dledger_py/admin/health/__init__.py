"""Evaluates the health of a cluster. `health` combines the checks of the other modules."""
