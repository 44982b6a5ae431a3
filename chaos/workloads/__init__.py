"""Clients that use a cluster and record what they observe."""
