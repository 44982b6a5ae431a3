"""SQL filters: the broker selects only the large orders from Europe.

    python examples/sql_filter.py [host:port]

Filter expressions refer to message properties. The argument is the name server's address. The
default is 127.0.0.1:9876.
"""

import os
import sys
import uuid

import anyio

from dledger_py.client import ConsumerFailed, Sql, connect

TOPIC = "Sales"
SALES = [("eu", 250), ("us", 900), ("eu", 20), ("uk", 101), ("eu", 100)]


async def main(address: str) -> None:
    run = uuid.uuid4().hex[:6]
    large_orders = Sql(f"run = '{run}' AND region IN ('eu', 'uk') AND amount > 100")
    async with connect(address) as mq:
        for region, amount in SALES:
            properties = {"region": region, "amount": str(amount), "run": run}
            await mq.send(TOPIC, f"{amount} from {region}".encode(), properties=properties)

        received = []
        with anyio.fail_after(60):
            async with mq.consumer(
                f"large-{run}", {TOPIC: large_orders}, from_="first"
            ) as messages:
                async for message in messages:
                    message.ack()
                    received.append(message.body.decode())
                    print(f"large order: {received[-1]}")
                    if len(received) == 2:
                        break

            try:
                async with mq.consumer(f"typo-{run}", {TOPIC: Sql("amount >> 5")}) as messages:
                    await anext(messages)
            except ConsumerFailed as error:
                print(f"an invalid filter is rejected: {error}")
    assert sorted(received) == ["101 from uk", "250 from eu"], received
    print("done: the broker delivered only the two matching sales out of five")


if __name__ == "__main__":
    namesrv = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    anyio.run(main, namesrv, backend="trio")
