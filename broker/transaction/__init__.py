"""Transactional messages: committing, rolling back and checking half messages."""
