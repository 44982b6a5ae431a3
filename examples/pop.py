"""Pop consumers: workers can outnumber queues, and a slow worker does not delay the others.

    python examples/pop.py [host:port]

Six workers pop jobs from a topic with four queues. One worker hangs until its time limit ends,
and its job is then redelivered to another worker.

The argument is the name server's address. The default is 127.0.0.1:9876.
"""

import os
import sys
import uuid
from collections import Counter

import anyio

from dledger_py.client import connect

TOPIC = "Jobs"
JOBS = 60
WORKERS = 6


async def main(address: str) -> None:
    run = uuid.uuid4().hex[:6]
    done: dict[str, str] = {}
    complete = anyio.Event()

    async def work(name: str) -> None:
        async with (
            connect(address) as mq,
            mq.pop_consumer(f"workers-{run}", {TOPIC: run}, concurrency=1) as jobs,
        ):
            async for job in jobs:
                async with job.ack_on_success(retry_after=0):
                    with anyio.fail_after(2):  # The job stays with this worker while it runs.
                        if name == "sleeper":
                            print(f"{name} receives {job.keys[0]} and hangs")
                            jobs.stop()
                            await anyio.sleep_forever()
                        done[job.keys[0]] = name
                if len(done) == JOBS:
                    complete.set()

    async with connect(address) as mq, anyio.create_task_group() as workers:
        for number in range(JOBS):
            await mq.send(TOPIC, b"...", tag=run, keys=[f"{run}-{number}"])
        workers.start_soon(work, "sleeper")
        for number in range(1, WORKERS):
            workers.start_soon(work, f"worker {number}")
        with anyio.fail_after(60):
            await complete.wait()
        workers.cancel_scope.cancel()
    assert len(done) == JOBS, len(done)
    print(dict(sorted(Counter(done.values()).items())))
    print("done: all jobs were completed, including the sleeper's")


if __name__ == "__main__":
    namesrv = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    anyio.run(main, namesrv, backend="trio")
