"""Internal: connections, routes, heartbeats and retries."""
