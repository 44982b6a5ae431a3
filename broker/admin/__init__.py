"""Handlers for administrative requests about topics, groups, messages, settings and members.

See also: docs/internals/admin-commands.md explains how to add an admin command.
"""
