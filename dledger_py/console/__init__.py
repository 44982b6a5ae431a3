"""The web console, which shows and changes the state of a cluster.

See also: docs/guide/operations/console.md.
"""

from dledger_py.console.server import DEFAULT_PORT, serve

__all__ = ["DEFAULT_PORT", "serve"]
