"""Handlers for administrative requests about topics, groups, messages, settings and members.

See also: "Add an admin command" in docs/development/architecture.md.
"""
