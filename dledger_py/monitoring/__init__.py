"""Metrics and probes over HTTP, and health evaluation, independent of the kind of server."""
