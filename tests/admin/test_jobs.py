"""Tests of the lists of jobs across broker groups and a leader change."""

from contextlib import suppress
from itertools import count
from types import SimpleNamespace

import pytest

from dledger_py.admin import Admin, jobs
from dledger_py.client import ClientError, connect
from dledger_py.embedded import Options, open_cluster
from dledger_py.remoting.commands.job_lists import JobRow, JobRows
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.message_states import MessageState
from tests.polling import wait_until


class ShortPages:
    """An admin whose broker groups examine two places per request. None is an empty place."""

    def __init__(self, **times_ms):
        self.times_ms = times_ms

    async def broker_groups(self, _cluster):
        return [SimpleNamespace(broker_name=name, broker_addrs={0: name}) for name in self.times_ms]

    async def _ask(self, address, request, _body, **_options):
        first, times_ms = int(request.cursor or 0), self.times_ms[address]
        fields = {"id": "", "state": MessageState.DEAD, "topic": "t", "message_id": ""}
        rows = tuple(
            JobRow(cursor=str(number), time_ms=time_ms, **fields)
            for number, time_ms in zip(count(first), times_ms[first : first + 2])
            if time_ms is not None
        )
        cursor = str(first + 2) if first + 2 < len(times_ms) else None
        return SimpleNamespace(body=encode_body(JobRows(rows=rows, cursor=cursor)))


@pytest.mark.parametrize("state,sign", [("scheduled", 1), ("dead", -1)])
@pytest.mark.parametrize("limit", [1, 3, 50])
async def test_the_short_pages_of_several_broker_groups_are_merged_in_order(state, sign, limit):
    times_ms = {"a": [None, None, None, 1, 4, None, 6], "b": [2, 3, 4, 5, 7], "c": []}
    admin = ShortPages(**{name: [t and sign * t for t in row] for name, row in times_ms.items()})
    listed, cursor = [], ""
    while cursor is not None:
        page = await jobs.list_jobs(admin, "g", state, limit=limit, cursor=cursor)
        listed, cursor = listed + [sign * job.time_ms for job in page.jobs], page.cursor

    assert [1, 2, 3, 4, 4, 5, 6, 7] == listed


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_last_error_survives_a_leader_change(ordered):
    async with open_cluster(Options(nodes=3)) as cluster:
        admin = Admin(cluster.address)

        async def errors():
            with suppress(ClientError):  # The route may still name the previous leader.
                return [
                    job.last_error for job in (await jobs.list_jobs(admin, "g", "retrying")).jobs
                ]

        async def has_error():
            return ["KeyError: 'city'"] == await errors()

        async with connect(cluster.address, timeout_s=30) as client:
            await client.send("t", "x", keys="k")
            async with client.pop_consumer("g", "t", from_="first", ordered=ordered) as consumer:
                (await anext(consumer)).nack(3600, reason=KeyError("city"))
                await wait_until(has_error)

        await cluster.kill_leader()

        await wait_until(has_error)
