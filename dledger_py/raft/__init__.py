"""Consensus as a pure state machine: events in, effects out.

`raft.py` has the state machine, `types.py` its messages, events and effects, `rules.py` what
each role does with each message.
"""
