"""Retries: a failing message is redelivered, and finally becomes a dead letter.

    python examples/retries.py [host:port]

There are three payments. The first succeeds immediately, the second succeeds on its second attempt,
and the third always fails. After two retries, the broker moves the third payment to the consumer
group's dead-letter queue, where an operator can find it.

The argument is the name server's address. The default is 127.0.0.1:9876.
"""

import logging
import os
import sys
import uuid

import anyio

from dledger_py.client import Message, connect

TOPIC = "Payments"


def pay(message: Message) -> None:
    """Process a payment. "bank" fails once, and "broken" always fails."""
    provider = message.body.decode()
    if provider == "broken" or (provider == "bank" and message.reconsume_times == 0):
        raise RuntimeError(f"{provider} is not responding")


async def main(address: str) -> None:
    group = f"cashier-{uuid.uuid4().hex[:6]}"
    paid: list[str] = []
    attempts = 0
    async with connect(address) as mq:
        for provider in ("card", "bank", "broken"):
            await mq.send(TOPIC, provider.encode(), tag=group)

        with anyio.fail_after(60):
            subscription = {TOPIC: group}
            consumer = mq.consumer(group, subscription, from_="first", max_reconsume_times=2)
            async with consumer as messages:
                async for message in messages:
                    attempts += 1
                    provider, attempt = message.body.decode(), message.delivery_attempt
                    print(f"{provider}: attempt {attempt}")
                    async with message.ack_on_success(retry_after=1):
                        pay(message)
                        paid.append(provider)
                    if attempts == 6:  # The payments take one, two and three attempts.
                        break

            async with mq.consumer(
                f"audit-{group}", f"%DLQ%{group}", from_="first"
            ) as dead_letters:
                dead_letter = await anext(dead_letters)
                dead_letter.ack()
    print(
        f"dead letter: {dead_letter.body.decode()} from {dead_letter.topic}, id "
        f"{dead_letter.message_id}"
    )
    assert (sorted(paid), dead_letter.body) == (["bank", "card"], b"broken"), (paid, dead_letter)
    print("done: two payments succeeded, and the third became a dead letter")


if __name__ == "__main__":
    logging.getLogger("dledger_py.client").setLevel(logging.ERROR)  # The failures are intentional.
    namesrv = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    anyio.run(main, namesrv, backend="trio")
