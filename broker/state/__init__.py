"""The replicated state machine. Every member applies the same commands and gets the same tables.

    machine      applies one committed entry; this is the only way to change the state
    commands     defines each command and how it is applied
    codec        encodes commands as the payloads of log entries
    tables       holds the state, with one module per table (`topics`, `offsets`, `pops`, …)
    snapshot     encodes the complete state as bytes
    replies      defines the results that are returned to the proposer of a command
    effects      defines the work that follows a command, such as indexing messages

This package is deterministic. It does not read a clock, use randomness, do I/O or log events.
"""
