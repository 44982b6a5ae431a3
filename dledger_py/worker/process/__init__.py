"""Runs a `Worker` as a program, for the `dledger worker` command.

Invariant: this package imports and calls nothing that Windows or macOS lacks. In particular, it
starts processes without `fork`.

See also: docs/guide/operations/workers.md.
"""
