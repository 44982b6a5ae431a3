"""Tracks connected clients and their subscriptions, and sends requests to them."""
