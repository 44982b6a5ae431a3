"""Handlers for push and pull consumers.

This package covers pulls, long polls, consumer offsets, queue locks, queue assignment and retries.
"""
