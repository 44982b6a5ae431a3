"""Transactional messages: committing or rolling back half messages, and checking with producers."""
