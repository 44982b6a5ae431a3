"""Chooses the client with which an application sends its jobs."""

import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final

import anyio
import anyio.to_thread

from dledger_py.client.cluster_choice import Cluster
from dledger_py.client.shared import SharedClient
from dledger_py.readers.environment import NAME_SERVER_VARIABLES

_CLUSTER_OPTIONS: Final = ("access_key", "secret_key", "credentials_file", "tls", "timeout_s")
"""The arguments of `connect` that mean the same to a worker and to a sender."""


class Clients:
    """Follows the environment, except while a worker of the application runs in this process."""

    def __init__(self) -> None:
        self._of_workers: list[SharedClient] = []
        self._of_environment: dict[tuple[str | None, ...], SharedClient] = {}

    def current(self) -> SharedClient:
        """Return a client, which connects on first use."""
        if of_workers := self._of_workers[-1:]:
            return of_workers[0]
        variables = tuple(map(os.environ.get, NAME_SERVER_VARIABLES))
        if (client := self._of_environment.get(variables)) is None:
            # The fixtures give each test another broker.
            for earlier in [key for key in list(self._of_environment) if key != variables]:
                if stale := self._of_environment.pop(earlier, None):
                    stale.close()
            client = self._of_environment.setdefault(variables, SharedClient())
        return client

    @asynccontextmanager
    async def of_worker(
        self, name_servers: Cluster, options: Mapping[str, Any]
    ) -> AsyncIterator[None]:
        """Use the cluster of a worker with these arguments of `connect` during the block."""
        shared = {name: options[name] for name in _CLUSTER_OPTIONS if name in options}
        self._of_workers.append(client := SharedClient(name_servers, **shared))
        try:
            yield
        finally:
            self._of_workers.remove(client)
            with anyio.CancelScope(shield=True):
                await anyio.to_thread.run_sync(client.close)
