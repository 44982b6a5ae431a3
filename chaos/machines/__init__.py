"""Runs the installation guide's three machines in network namespaces and injects faults."""
