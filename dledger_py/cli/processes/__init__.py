"""The commands that run servers, clusters and workers."""
