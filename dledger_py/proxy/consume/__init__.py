"""Handles the calls that consumers make. `service` lists all the calls."""
