"""Registers this member, its topics and its users with the name servers."""
