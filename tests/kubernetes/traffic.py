"""An application that sends and consumes numbered messages: `traffic.py NAME_SERVER TOPIC`.

It prints a line after every 50 messages that it has consumed. When its standard input is closed,
it waits for the remaining messages and prints a report as JSON.
"""

import itertools
import json
import sys

import trio

from dledger_py.client import ClientError, connect

SEND_PAUSE_S = 0.02
MESSAGES_PER_LINE = 50
REMAINDER_WAIT_S = 60


async def main(name_server, topic):
    acknowledged, consumed, errors, groups = {}, {}, [], set()

    async def send(client):
        for number in itertools.count():
            try:
                receipt = await client.send(topic, str(number).encode())
            except ClientError as error:
                errors.append(repr(error))
            else:
                acknowledged[number] = trio.current_time()
                groups.add(receipt.broker)
            await trio.sleep(SEND_PAUSE_S)

    async def consume(client):
        async with client.consumer("billing", topic, from_="first") as messages:
            async for message in messages:
                consumed.setdefault(int(message.body), trio.current_time())
                message.ack()
                if len(consumed) % MESSAGES_PER_LINE == 0:
                    print(len(consumed), flush=True)

    async with connect(name_server) as client, trio.open_nursery() as consuming:
        consuming.start_soon(consume, client)
        async with trio.open_nursery() as sending:
            sending.start_soon(send, client)
            await trio.to_thread.run_sync(sys.stdin.read, abandon_on_cancel=True)
            sending.cancel_scope.cancel()
        with trio.move_on_after(REMAINDER_WAIT_S):
            while acknowledged.keys() - consumed.keys():  # noqa: ASYNC110
                await trio.sleep(SEND_PAUSE_S)
        consuming.cancel_scope.cancel()
    report = {
        "acknowledged": len(acknowledged),
        "errors": errors,
        "lost": sorted(acknowledged.keys() - consumed.keys()),
        "groups": sorted(groups),
        "send_pause_s": longest_pause(acknowledged.values()),
        "consumer_pause_s": longest_pause(consumed.values()),
    }
    print(json.dumps(report))


def longest_pause(times):
    return round(max(later - earlier for earlier, later in itertools.pairwise(times)), 2)


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
