"""The metrics, readiness checks and events that a member reports to operators."""
