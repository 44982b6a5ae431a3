"""The Raft consensus algorithm, as a state machine that receives events and returns effects.

This package does no I/O. `raft.py` contains the state machine, which the rest of the code calls the
core. `types.py` defines its messages, events and effects, and `rules.py` defines how each role
handles each message.
"""
