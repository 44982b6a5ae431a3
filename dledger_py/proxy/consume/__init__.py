"""Handles the calls that consumers make. `service.consumer_methods` lists them."""
