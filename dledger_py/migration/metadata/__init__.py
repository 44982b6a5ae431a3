"""Reads the definitions, consumer offsets and users of a stopped Apache RocketMQ broker.

Invariants: Nothing in the store is written. Every value in `Metadata` is valid for the replicated
state, and `Metadata.notes` describes everything that was changed or left out.
"""

from dledger_py.migration.metadata.reader import Metadata, read_metadata

__all__ = ["Metadata", "read_metadata"]
