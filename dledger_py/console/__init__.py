"""The web console, which shows and changes the state of a cluster.

Each session signs its requests with its user's keys, and has its own connections, cache and metric
samples. With an account of its own, the console would have to repeat the brokers' permission checks
on a shared cache, where a bug could show one user's messages to another. In return, charts start
empty, a secret stays in memory until its session ends, and policies see the console's address.

See also: docs/guide/operations/console.md.
"""

from dledger_py.console.server import DEFAULT_PORT, serve

__all__ = ["DEFAULT_PORT", "serve"]
