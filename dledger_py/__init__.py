"""dledger-py: a message broker that speaks RocketMQ's protocols and replicates its log with Raft.

Applications use `dledger_py.client`, and operators use the `dledger` command. This module imports
nothing, because `import dledger_py.client` must not load Raft or any server code.

PYTEST_DONT_REWRITE: without this marker, pytest warns if the package is imported before the pytest
plugin is loaded.
"""

__version__ = "0.10.0.dev0"
"""The version of the package and of its servers. pyproject.toml reads it from here."""
