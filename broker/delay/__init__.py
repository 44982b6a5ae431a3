"""Delayed messages: parsing the requested delay, delivering due messages, and recalling them."""
