"""Runs two sites in network namespaces, and follows the runbook of a standby site."""
