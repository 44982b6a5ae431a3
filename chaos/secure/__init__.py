"""Runs the installation guide and a cluster's first year on machines with a real systemd."""
