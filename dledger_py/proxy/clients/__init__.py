"""Manages connected clients: their Telemetry streams, broker registration and relayed requests."""
