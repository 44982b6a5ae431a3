"""Finds the delayed messages, transactions and pops that are pending in an Apache store."""

from dledger_py.migration.pending.survey import PendingMessages, PendingSummary

__all__ = ["PendingMessages", "PendingSummary"]
