"""Sets quotas on a `BrokerHarness`, and sends it the requests that they limit."""

from itertools import count

from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.quotas import SetQuota
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire.frame import Framer, encode_request
from dledger_py.remoting.wire.message import decode_records
from dledger_py.remoting.wire.schema import encode
from tests.broker.pop.pop_harness import GROUP

NUMBERS = count(1_000_000)


def limit(broker, kind, name, messages=None, size=None, direction=None):
    request = SetQuota(
        kind=kind,
        name=name,
        direction=direction or ("receive" if kind == "group" else "send"),
        messages_per_second=messages,
        bytes_per_second=size,
    )
    return broker.ask(request)


def send_bytes(connection, topic="orders", body=b"x", *, text="", one_way=False, **fields):
    number = next(NUMBERS)
    properties = f"UNIQ_KEY\x01{number}\x02{text}"
    request = SendMessage(
        producer_group="p", topic=topic, queue_id=0, properties=properties, **fields
    )
    signed = connection.credentials.signed(encode(request, 310), body)
    return encode_request(310, number, signed, body, one_way=one_way)


def offer(broker, *arguments, by=None, times=1, **how):
    """Send as the server would, trying the fast path first. Return how many it accepted."""
    connection, fast = by or broker.client, 0
    for _ in range(times):
        data = send_bytes(connection, *arguments, **how)
        if broker.fast_sends.try_handle_bulk(connection, memoryview(data), 1)[0]:
            fast += 1
        else:
            broker.routes.respond(connection, Framer().feed(data)[0])
    broker.end_iteration()
    return fast


def advance(broker, ms):
    broker.advance(ms)
    broker.context.quotas.release_due()
    broker.end_iteration()


def stored(broker, topic="orders"):
    return broker.queues.next_offset(topic, 0)


def pull(queue_id=0, offset=0):
    return PullMessage(
        consumer_group=GROUP,
        topic="orders",
        queue_id=queue_id,
        queue_offset=offset,
        max_msg_nums=32,
        sys_flag=CARRIES_SUBSCRIPTION,
        subscription="*",
    )


def bodies(frame):
    return [record.body for record in decode_records(frame.body)]
