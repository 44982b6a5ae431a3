"""Makes the same calls through Apache's proxy and ours, and compares the responses."""

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

import trio
from attrs import frozen
from proxy import open_proxy

from chaos.apache.driver import Driver, Json, open_driver
from dledger_py.admin import Admin
from dledger_py.cluster.local import LocalCluster
from grpc_clients import cases, lite_cases
from grpc_clients.apache import LITE_TOPICS_MAX, open_apache
from grpc_clients.caller import Caller
from grpc_clients.comparison import Intended, compare
from grpc_clients.intended import INTENDED, LITE_INTENDED
from grpc_clients.libraries import RAW_CALLS
from grpc_clients.resources import Resources

Scripts = Mapping[Callable[[Caller], Awaitable[None]], Resources]
Server = tuple[Admin, str]
"""An admin client for a cluster, and the gRPC endpoint in front of that cluster."""

LIMIT_S = 120


@frozen(kw_only=True)
class Comparison:
    open_reference: Callable[[LocalCluster, Path], AbstractAsyncContextManager[Server]]
    stages: Sequence[Scripts]
    """The scripts of a stage run in parallel, after those of the previous stage have finished."""
    intended: Sequence[Intended]
    settings: Mapping[str, str]
    """The settings of our brokers."""

    async def run(
        self, cluster: LocalCluster, endpoint: str, folder: Path
    ) -> tuple[int, list[str]]:
        """Return the number of calls and the problems. Save the responses in `responses.json`."""
        responses = {"apache": {}, "ours": {}}
        async with (
            open_driver(RAW_CALLS, folder) as driver,
            self.open_reference(cluster, folder) as reference,
            trio.open_nursery() as nursery,
        ):
            nursery.cancel_scope.relative_deadline = LIMIT_S
            for side, server in {"apache": reference, "ours": (cluster.admin(), endpoint)}.items():
                nursery.start_soon(self._play, side, server, driver, responses[side])
        (folder / "responses.json").write_text(json.dumps(responses, indent=1))
        problems = compare(*responses.values(), self.intended)
        if nursery.cancel_scope.cancelled_caught:
            problems.append(f"no end within {LIMIT_S} s")
        return len(responses["apache"]), problems

    async def _play(
        self, side: str, server: Server, driver: Driver, responses: dict[str, list[Json]]
    ) -> None:
        admin, endpoint = server
        for scripts in self.stages:
            names = {script: f"{side}-{script.__name__}" for script in scripts}
            for script, resources in scripts.items():
                await resources.create(admin, names[script])
            # Apache's broker registers new topics asynchronously.
            while set(names.values()) - set(await admin.topic_list()):  # noqa: ASYNC110
                await trio.sleep(0.1)
            async with trio.open_nursery() as nursery:
                for script, name in names.items():
                    caller = Caller(
                        driver=driver, endpoint=endpoint, name=name, responses=responses
                    )
                    nursery.start_soon(script, caller)


@asynccontextmanager
async def _proxy_for(cluster: LocalCluster, folder: Path) -> AsyncIterator[Server]:
    async with open_proxy(cluster.namesrv_address, folder) as endpoint:
        yield cluster.admin(), endpoint


PROXIES = Comparison(
    open_reference=_proxy_for,
    stages=[cases.SCRIPTS],
    intended=INTENDED,
    settings={"auto_create_topics": "false"},
)
"""Compares our proxy with Apache's proxy 5.3.3. Both are in front of our cluster."""

SERVERS = Comparison(
    open_reference=lambda cluster, folder: open_apache(folder),
    stages=[lite_cases.SCRIPTS, lite_cases.LAST_SCRIPTS],
    intended=LITE_INTENDED,
    settings={"auto_create_topics": "false", "lite_topics_max": str(LITE_TOPICS_MAX)},
)
"""Compares our proxy and brokers with Apache's proxy and broker 5.5.0."""
