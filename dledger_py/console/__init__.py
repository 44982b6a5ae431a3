"""The console: web pages that show and change a cluster. See also: docs/operations/console.md."""

from dledger_py.console.server import DEFAULT_PORT, serve

__all__ = ["DEFAULT_PORT", "serve"]
