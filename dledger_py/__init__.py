"""dledger-py: RocketMQ's protocol on a Raft log.

Nothing is imported here: `import dledger_py.client` must not load Raft or a server.
Users start at `dledger_py.client`, operators at the command `dledger`.

PYTEST_DONT_REWRITE: or pytest warns if this package was imported before its plugin.
"""

__version__ = "0.4.0"
"""Of the package and of every server that runs it; pyproject.toml reads it from here."""
