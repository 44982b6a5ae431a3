"""Handles the calls that consumers make. The `methods` module lists them."""
