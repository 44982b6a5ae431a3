"""Manages users, their policies and quotas."""
