"""Priorities: an urgent job overtakes a backlog of routine jobs.

    python examples/priority.py [host:port]

A topic of type PRIORITY has one priority level per queue. A pop consumer receives the messages with
the largest number first, even if they arrive while it is working through the backlog. Each broker
group orders only its own messages, so the topic is created in one of them.

The argument is the name server's address. The default is 127.0.0.1:9876.
"""

import os
import sys
import uuid

import anyio

from dledger_py.admin import Admin
from dledger_py.client import connect

TOPIC = "PrintJobs"
LEVELS = 3
ROUTINE, URGENT = 0, LEVELS - 1
BACKLOG = 10


async def main(address: str) -> None:
    run = uuid.uuid4().hex[:6]
    admin = Admin(address)
    first_group, *_others = await admin.masters(None, None)
    await admin.update_topic(TOPIC, broker_address=first_group, priority_levels=LEVELS)
    priorities = []
    async with connect(address) as mq:
        for number in range(BACKLOG):
            await mq.send(TOPIC, b"report %d" % number, tag=run, priority=ROUTINE)
        with anyio.fail_after(60):
            async with mq.pop_consumer(f"printers-{run}", {TOPIC: run}) as jobs:
                async for job in jobs:
                    async with job.ack_on_success():
                        print(f"priority {job.priority}: {job.body.decode()}")
                        priorities.append(job.priority)
                    if len(priorities) == 3:
                        await mq.send(TOPIC, b"boarding pass", tag=run, priority=URGENT)
                    if len(priorities) == BACKLOG + 1:
                        jobs.stop()
    assert priorities.index(URGENT) == 3, priorities
    print("done: the urgent job was the next one to be delivered")


if __name__ == "__main__":
    namesrv = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    anyio.run(main, namesrv, backend="trio")
