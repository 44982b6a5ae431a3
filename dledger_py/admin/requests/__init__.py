"""Finds the members of a cluster, and sends administrative requests to them."""
