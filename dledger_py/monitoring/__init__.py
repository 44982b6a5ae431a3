"""The HTTP metrics, probes and health checks that are common to all servers."""
