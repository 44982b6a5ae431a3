"""Tests that the broker rejects malformed requests with clear errors and keeps running."""

import base64
import random
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import pytest
import structlog
import trio

from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.commands.sites import AnnouncePromotion
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.frame import Frame, Framer
from tests.broker.running_brokers import brokers, dial, send
from tests.remoting.random_requests import (
    EXCEPTION,
    _default,
    _frame,
    _kinds,
    random_body,
    random_fields,
    response_to,
)

ROUNDS: Final = 15
"""The number of passes over all request codes, for each of two seeds."""


async def _prepare(client: Connection) -> None:
    """Re-create anything that an earlier request may have deleted."""
    for name in ("orders", "bills"):
        await client.call(CreateTopic(topic=name, read_queue_nums=4, write_queue_nums=4, perm=6))
    await client.call(CreateGroup(), encode_body(GroupConfig(group_name="shop")))
    await send(client, "orders")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed, size", [(1, 1), (2, 3)])
async def test_requests_with_random_field_values_get_a_response(
    tmp_path: Path, seed: int, size: int
) -> None:
    """The connection must stay open, and no response may be code 1 with an exception's text.

    In a group of three members, the requests are sent to a follower.
    """
    rng = random.Random(seed)
    problems: list[Any] = []
    codes_seen: defaultdict[int, set[int]] = defaultdict(set)
    async with brokers(tmp_path, size) as group:
        await group.start()
        target = [await group.wait_leader(), *await group.wait_followers()][-1]
        # A valid announcement of a promotion stops the member for good, so those come last.
        codes = sorted(target.broker.context.routes.by_code.keys() - {AnnouncePromotion.code})
        with structlog.testing.capture_logs() as logged:
            async with dial(target) as client:
                for round_codes in [*[codes] * ROUNDS, [AnnouncePromotion.code] * ROUNDS]:
                    await _prepare(client)
                    for code in round_codes:
                        wire, body = random_fields(rng, code), random_body(rng, code)
                        frame = await response_to(client, code, wire, body)
                        codes_seen[code].add(frame.code)
                        if frame.code == 1 and EXCEPTION.match(frame.remark or ""):
                            problems.append((code, frame.remark, wire, body[:80]))
                await client.call(GetBrokerRuntime())
    problems += [event for event in logged if event["log_level"] in ("error", "critical")]

    assert [] == problems
    # Many of the requests also succeeded.
    assert len([code for code in codes_seen if 0 in codes_seen[code]]) > 25


async def test_one_way_requests_get_no_response_and_do_not_close_the_connection(
    tmp_path: Path,
) -> None:
    rng = random.Random(3)
    async with brokers(tmp_path, 1) as group:
        await group.start()
        leader = await group.wait_leader()
        codes = sorted(leader.broker.context.routes.by_code)
        async with dial(leader) as client:
            await _prepare(client)
        with structlog.testing.capture_logs() as logged:
            async with await trio.open_tcp_stream(*leader.address) as stream:
                for _ in range(ROUNDS):
                    for code in codes:
                        wire, body = random_fields(rng, code), random_body(rng, code)
                        await stream.send_all(_frame(code, 7, wire, body, one_way=True))
                await stream.send_all(_frame(GetBrokerRuntime.code, 8, {}, b""))
                framer = Framer()
                answers: list[Frame] = []
                while 8 not in [frame.opaque for frame in answers]:
                    frames = framer.feed(await stream.receive_some())
                    # Ignore requests from the broker.
                    answers += [frame for frame in frames if frame.flag & 1]

    assert [8] == [frame.opaque for frame in answers]
    assert [] == [event for event in logged if event["log_level"] in ("error", "critical")]


# Each row has a description, the fields, the body, the expected code and part of the remark.
Row = tuple[str, dict[str, str | None], bytes, int, str]

SENDS: Final[tuple[Row, ...]] = (
    ("body too large", {}, bytes(4 * 1024 * 1024 + 1), 13, "4194304"),
    ("topic with a dot", {"b": "a.b"}, b"x", 29, "a.b"),
    ("topic of 128 letters", {"b": "t" * 128}, b"x", 29, "127"),
    ("no topic's name", {"b": ""}, b"x", 29, "name is empty"),
    ("no topic", {"b": None}, b"x", 1, "b: missing"),
    ("topic of delays", {"b": "SCHEDULE_TOPIC_XXXX"}, b"x", 16, "forbidden"),
    ("topic of half messages", {"b": "RMQ_SYS_TRANS_HALF_TOPIC"}, b"x", 16, "forbidden"),
    ("topic of timers", {"b": "rmq_sys_wheel_timer"}, b"x", 16, "forbidden"),
    ("queue beyond the last", {"e": "4"}, b"x", 29, "invalid queue id 4"),
    ("queue of 33 bits", {"e": str(2**31)}, b"x", 1, "e: '2147483648'"),
    ("queue that is not a number", {"e": "x"}, b"x", 1, "e: 'x'"),
    ("retries of an illegal group", {"b": "%RETRY%a.b"}, b"x", 29, "a.b"),
    ("retries without a group", {"b": "%RETRY%"}, b"x", 29, "name is empty"),
    ("topic that cannot be made", {"b": "new", "c": "bills"}, b"x", 17, "new"),
)

SINGLE_SENDS: Final[tuple[Row, ...]] = (
    ("properties too long", {"i": "k\x01" + "v" * 32_768}, b"x", 13, "32767"),
    ("half message without a group", {"i": "TRAN_MSG\x01true\x02"}, b"x", 13, "PGROUP"),
    ("half message of no kind", {"f": "4"}, b"x", 13, "TRAN_MSG"),
    ("time that is none", {"i": "TIMER_DELIVER_MS\x01soon\x02"}, b"x", 13, "TIMER_DELIVER_MS"),
    ("batch that is none", {"m": "true"}, b"rubbish", 13, "batch"),
)

FAR: Final = str(2**63 - 1)
HANDLE: Final = {
    "none": "x",
    "half": "djEgb3JkZXJz",
    "long": "A" * 4000,
    "of another broker": base64.urlsafe_b64encode(b"v1 orders broker-z 99999999999999 U").decode(),
    "of another topic": base64.urlsafe_b64encode(b"v1 bills broker-a 99999999999999 U").decode(),
    "of the past": base64.urlsafe_b64encode(b"v1 orders broker-a 1 U").decode(),
}

OTHERS: Final[tuple[tuple[int, Row], ...]] = (
    # Pulls.
    (11, ("unknown topic", {"topic": "nobody"}, b"", 17, "nobody")),
    (11, ("queue below the first", {"queueId": "-1"}, b"", 29, "invalid queue id -1")),
    (11, ("queue beyond the last", {"queueId": "4"}, b"", 29, "invalid queue id 4")),
    (11, ("offset below the first", {"queueOffset": "-1"}, b"", 21, "OFFSET_TOO_SMALL")),
    (11, ("offset beyond the end", {"queueOffset": FAR}, b"", 21, "OFFSET_OVERFLOW_BADLY")),
    (11, ("illegal group", {"consumerGroup": "a.b"}, b"", 26, "a.b")),
    (11, ("unreadable SQL", {"subscription": "a >", "expressionType": "SQL92"}, b"", 23, "")),
    (11, ("unknown kind", {"expressionType": "XPATH"}, b"", 23, "XPATH")),
    # Offsets.
    (14, ("unknown topic", {"topic": "nobody"}, b"", 22, "Not found")),
    (14, ("unknown group", {"consumerGroup": "nobody", "topic": "bills"}, b"", 22, "Not found")),
    (15, ("unknown topic", {"topic": "nobody"}, b"", 17, "nobody")),
    (15, ("unknown group", {"consumerGroup": "nobody", "byConsumer": None}, b"", 26, "nobody")),
    (15, ("queue beyond the last", {"queueId": "4"}, b"", 29, "invalid queue id 4")),
    *(
        (code, row)
        for code in (29, 30, 31, 32)
        for row in (
            ("unknown topic", {"topic": "nobody"}, b"", 17, "nobody"),
            ("queue below the first", {"queueId": "-1"}, b"", 29, "invalid queue id -1"),
            ("queue beyond the last", {"queueId": "4"}, b"", 29, "invalid queue id 4"),
        )
    ),
    # Message lookups by position and by key.
    *((33, (f"place {at}", {"offset": at}, b"", 1, at)) for at in ("-1", "7", FAR)),
    (12, ("no key", {"key": ""}, b"", 29, "key")),
    (12, ("no messages", {"maxNum": "0"}, b"", 29, "maxNum")),
    *((36, (f"place {at}", {"offset": at}, b"", 1, at)) for at in ("-1", "7", FAR)),
    (36, ("unknown group", {"group": "nobody"}, b"", 26, "nobody")),
    (36, ("illegal group", {"group": "a.b"}, b"", 26, "a.b")),
    *(
        (37, (f"half at {at}", {"commitLogOffset": at}, b"", 1, "find prepared"))
        for at in ("-1", "7", FAR)
    ),
    (37, ("verdict of no kind", {"commitOrRollback": "3"}, b"", 29, "commitOrRollback 3")),
    *((370, (f"handle {w}", {"recallHandle": h}, b"", 604, "")) for w, h in HANDLE.items()),
    (370, ("unknown topic", {"topic": "nobody"}, b"", 17, "nobody")),
    # Groups, locks, resets.
    (200, ("illegal name", {}, b'{"groupName":"a.b"}', 29, "a.b")),
    (200, ("too long a name", {}, b'{"groupName":"%s"}' % (b"g" * 121), 29, "120")),
    (200, ("retry queues", {}, b'{"groupName":"shop","retryQueueNums":-1}', 29, "-1")),
    (200, ("no body", {}, b"", 1, "")),
    (222, ("unknown topic", {"topic": "nobody"}, b"", 17, "nobody")),
    (222, ("unknown group", {"group": "nobody"}, b"", 26, "nobody")),
    (222, ("queue beyond the last", {"queueId": "4"}, b"", 29, "invalid queue id 4")),
    (222, ("offset beyond the end", {"queueId": "0", "offset": FAR}, b"", 1, FAR)),
    (222, ("offset below the first", {"queueId": "0", "offset": "-2"}, b"", 1, "-2")),
    (314, ("unknown destination", {"destGroup": "nobody"}, b"", 26, "nobody")),
    # Topics.
    (17, ("permission", {"perm": "8"}, b"", 29, "invalid perm value 8")),
    (17, ("queues", {"readQueueNums": "-1"}, b"", 29, "invalid read queue count -1")),
    (17, ("system topic", {"topic": "TBW102"}, b"", 29, "system topic")),
    (17, ("attribute", {"attributes": "+colour=red"}, b"", 1, "colour")),
    (202, ("unknown topic", {"topic": "nobody"}, b"", 17, "nobody")),
    (215, ("system topic", {"topic": "TBW102"}, b"", 29, "system topic")),
    (321, ("queue beyond the last", {"queueId": "4"}, b"", 29, "invalid queue id 4")),
    (351, ("unknown topic", {"topic": "nobody"}, b"", 17, "nobody")),
    (352, ("unknown group", {"group": "nobody"}, b"", 26, "nobody")),
)


VALID: Final[Mapping[int, dict[str, str | None]]] = {
    222: {"liteTopic": None},
    11: {"sysFlag": "4", "subscription": "*", "maxMsgNums": "32"},
    17: {
        "perm": "6",
        "readQueueNums": "4",
        "writeQueueNums": "4",
        "ledgerVersion": None,
        "ledgerBase": None,
    },
    200: {"ledgerVersion": None, "ledgerBase": None},
}
"""Overrides for requests that would be rejected for an unrelated reason with `DEFAULTS`."""


async def test_each_invalid_request_gets_a_specific_code_and_remark(tmp_path: Path) -> None:
    rows = [(code, row) for code in (310, 320) for row in SENDS]
    rows += [(310, row) for row in SINGLE_SENDS] + [*OTHERS]
    problems = []
    async with brokers(tmp_path, 1) as group:
        await group.start()
        leader = await group.wait_leader()
        async with dial(leader) as client:
            await _prepare(client)
            for code, (description, changed, body, expected, remark) in rows:
                defaults = {wire: _default(wire, kind) for wire, kind in _kinds(code).items()}
                sent_fields: dict[str, str | None] = defaults | VALID.get(code, {}) | changed
                wire = {name: value for name, value in sent_fields.items() if value is not None}
                frame = await response_to(client, code, wire, body)
                if frame.code != expected or remark not in (frame.remark or ""):
                    problems.append((code, description, expected, frame.code, frame.remark))

    assert [] == problems
