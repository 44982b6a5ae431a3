"""The HTTP metrics, probes and health checks that all kinds of server share."""
