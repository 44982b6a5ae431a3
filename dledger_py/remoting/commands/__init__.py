"""The protocol's requests, responses and JSON bodies as attrs classes, grouped by subject."""
