"""Makes the same calls through Apache's proxy and ours, both in front of the same cluster."""

from __future__ import annotations

import json
from pathlib import Path

import trio
from proxy import ProxyRun

from dledger_py.cluster.local import LocalCluster
from grpc_clients.caller import Caller
from grpc_clients.cases import SCRIPTS
from grpc_clients.comparison import compare
from grpc_clients.intended import INTENDED
from grpc_clients.libraries import RAW_CALLS
from grpc_clients.program import open_driver
from grpc_clients.rounds import create_topic_and_group

SIDES = ("apache", "ours")

LIMIT_S = 90


async def run(cluster: LocalCluster, endpoint: str, folder: Path) -> tuple[int, list[str]]:
    """Return the number of calls and the problems, and save all responses in `responses.json`."""
    responses = {side: {} for side in SIDES}
    for side in SIDES:
        for script, (kind, queues) in SCRIPTS.items():
            await create_topic_and_group(cluster, f"{side}-{script.__name__}", kind, queues)
    async with (
        open_driver(RAW_CALLS, folder) as driver,
        ProxyRun(cluster=cluster, folder=folder).open_proxy() as apache,
        trio.open_nursery() as nursery,
    ):
        nursery.cancel_scope.relative_deadline = LIMIT_S
        for side, address in zip(SIDES, (apache, endpoint), strict=True):
            for script in SCRIPTS:
                name, side_responses = f"{side}-{script.__name__}", responses[side]
                caller = Caller(
                    driver=driver, endpoint=address, name=name, responses=side_responses
                )
                nursery.start_soon(script, caller)
    (folder / "responses.json").write_text(json.dumps(responses, indent=1))
    problems = compare(*responses.values(), INTENDED)
    if nursery.cancel_scope.cancelled_caught:
        problems.append(f"no end within {LIMIT_S} s")
    return len(responses["apache"]), problems
