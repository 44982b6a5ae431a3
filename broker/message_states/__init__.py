"""Decides in which state each message is for a consumer group, and counts the states.

Every command, page and metric that shows such a state gets it from this package.

See also: docs/guide/operations/message-states.md defines the states, and
docs/decisions/acting-on-jobs.md explains why they are not part of the replicated state.
"""
