"""Broadcasting: every instance of a service receives each cache invalidation message.

    python examples/broadcast.py [host:port]

The argument is the name server's address. The default is 127.0.0.1:9876.
"""

import os
import sys
import uuid

import anyio
from anyio.abc import TaskStatus

from dledger_py.client import connect

TOPIC = "CacheChanges"
INSTANCES = ("web-1", "web-2", "web-3")


async def instance(
    address: str,
    name: str,
    run: str,
    cleared_caches: dict[str, list[str]],
    *,
    task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED,
) -> None:
    async with (
        connect(address) as mq,
        mq.consumer(f"web-{run}", {TOPIC: run}, from_="first", broadcast=True) as changes,
    ):
        task_status.started()
        async for change in changes:
            async with change.ack_on_success():
                cleared_caches[name].append(change.body.decode())
                print(f"{name} clears its {change.body.decode()} cache")
            if len(cleared_caches[name]) == 2:
                return


async def main(address: str) -> None:
    run = uuid.uuid4().hex[:6]
    cleared_caches: dict[str, list[str]] = {name: [] for name in INSTANCES}
    async with connect(address) as mq:
        with anyio.fail_after(60):
            async with anyio.create_task_group() as instances:
                for name in INSTANCES:
                    await instances.start(instance, address, name, run, cleared_caches)
                for cache in ("prices", "users"):
                    await mq.send(TOPIC, cache.encode(), tag=run)
    assert all(sorted(caches) == ["prices", "users"] for caches in cleared_caches.values()), (
        cleared_caches
    )
    print("done: every instance received both messages")


if __name__ == "__main__":
    namesrv = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    anyio.run(main, namesrv, backend="trio")
