"""Tests how far a leader raises its group's feature level, and when it is ready."""

from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from dledger_py.broker.admin import members as member_requests
from dledger_py.broker.admin.unsupported import with_unsupported_routes
from dledger_py.broker.changes import Changes
from dledger_py.broker.delay.lanes import timer_lane
from dledger_py.broker.dialer import Dialer
from dledger_py.broker.leadership import feature_levels
from dledger_py.broker.leadership.feature_levels import FeatureLevelUpgrader
from dledger_py.broker.state.feature_level import FIRST, HIGHEST, LOWEST_SERVED, FeatureLevel
from dledger_py.broker.state.timer_wheel import COMMON_LANE
from dledger_py.client.errors import ResponseError
from dledger_py.remoting.commands.capabilities import FeatureLevelReply, GetFeatureLevel
from dledger_py.remoting.router import Refused, Response, handles, routes
from dledger_py.remoting.server import Server
from tests.broker.old_data import level_held, write_old_data
from tests.broker.running_brokers import bodies, brokers, dial, pull, send
from tests.polling import wait_until


class Release:
    """A member that responds to each query with the next of these levels, or refuses for None."""

    def __init__(self, *levels: int | None) -> None:
        self.levels = list(levels)

    @handles(GetFeatureLevel)
    def feature_level(self, request: GetFeatureLevel, context):
        highest = self.levels.pop(0) if len(self.levels) > 1 else self.levels[0]
        if highest is None:
            raise Refused("not serving yet")
        return Response(FeatureLevelReply(level=FIRST, highest=highest))


def leader_of(addresses, level: FeatureLevel, topics) -> SimpleNamespace:
    """Return the context of an elected member whose peers listen on these addresses."""

    async def commit(command) -> None:
        level.number = command.level

    return SimpleNamespace(
        state=SimpleNamespace(feature_level=level, topics=topics),
        leadership=SimpleNamespace(leads=level.has(LOWEST_SERVED)),
        ledger=SimpleNamespace(
            view=SimpleNamespace(role="leader", ready=True),
            is_connected_to=lambda member: member != "down",
        ),
        clock=SimpleNamespace(initialised=True),
        other_members=lambda: addresses,
        client_address_of=addresses.get,
        proposer=SimpleNamespace(commit=commit),
        now_ms=lambda: 1,
        dialer=Dialer(),
        changes=Changes(),
    )


@pytest.mark.parametrize(
    "start, members, reached",
    [
        (FIRST, "", HIGHEST),
        (FIRST, "new", HIGHEST),
        (FIRST, "new previous", LOWEST_SERVED),
        (FIRST, "new down", LOWEST_SERVED),
        (FIRST, "new frozen", LOWEST_SERVED),
        (FIRST, "new unknown", LOWEST_SERVED),
        (FIRST, "new refusing", LOWEST_SERVED),
        (FIRST, "new oldest", FIRST),
        (8, "new down", LOWEST_SERVED),
        (8, "new old", 8),
        (8, "down old", 8),
        (8, "new starting", 8),
        (LOWEST_SERVED, "new", HIGHEST),
        (LOWEST_SERVED, "new previous", LOWEST_SERVED),
        (LOWEST_SERVED, "new frozen", LOWEST_SERVED),
    ],
)
async def test_the_feature_level_rises_as_far_as_the_members_allow(
    monkeypatch, start, members, reached
) -> None:
    handlers = {
        "new": [Release(HIGHEST)],
        "previous": [Release(LOWEST_SERVED)],
        "old": [Release(8)],
        "starting": [Release(None, 8)],
        "refusing": [Release(None)],
        "oldest": [],
    }
    (frozen,) = await trio.open_tcp_listeners(0, host="127.0.0.1")  # It accepts no connections.
    frozen_address = f"127.0.0.1:{frozen.socket.getsockname()[1]}"
    addresses = {"unknown": None, "frozen": frozen_address, "down": frozen_address}
    monkeypatch.setattr(feature_levels, "QUERY_INTERVAL_S", 0.05 if "frozen" in members else 600)
    monkeypatch.setattr(feature_levels, "INITIAL_INTERVAL_S", 0)
    level = FeatureLevel(start)
    async with frozen, trio.open_nursery() as nursery:
        for name in handlers.keys() & members.split():
            server = Server(with_unsupported_routes(routes(handlers[name])), (("127.0.0.1", 0),))
            ((host, port),) = await nursery.start(server.run)
            addresses[name] = f"{host}:{port}"
        peers = {name: addresses[name] for name in members.split()}
        leader = leader_of(peers, level, topics=() if start == FIRST else ("orders",))
        await FeatureLevelUpgrader(leader).check()
        nursery.cancel_scope.cancel()

    assert reached == level.number


async def test_a_leader_raises_the_level_without_a_silent_member(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start("n0", "n1")
        level = (await group.wait_leader()).broker.context.state.feature_level
        assert level.number == LOWEST_SERVED

        await group.start("n2")
        await group.wait_upgraded()


async def test_a_leader_is_not_ready_while_a_member_runs_an_old_release(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(member_requests, "HIGHEST", LOWEST_SERVED - 1)
    async with brokers(tmp_path, 2) as group:
        with capture_logs() as logs:
            with level_held():  # A new log waits for no member to listen.
                await group.start()
            for member in group.members.values():
                member.broker.context.changes.readiness.publish()
            report = await wait_until(
                lambda: next((x for x in logs if x["event"].endswith("member_outdated")), None)
            )
        (leader,) = (m.broker.context for m in group.members.values() if m.node != report["member"])
        assert "upgrade it or stop it" in report["remedy"]
        assert leader.ledger.view.ready
        assert not leader.view().ready
        assert leader.state.feature_level.number == FIRST

        monkeypatch.setattr(member_requests, "HIGHEST", HIGHEST)
        await group.wait_upgraded()


async def test_old_data_can_be_read_without_a_majority_and_written_with_one(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await write_old_data(group, 4, [b"old"])
        await group.start("n0", join_wait_ms=0, forward_wait_ms=0)
        async with dial(group.members["n0"]) as client:
            assert [b"old"] == bodies(await pull(client, "orders", 0))
            with pytest.raises(ResponseError, match="no leader"):
                await send(client, "orders", b"refused")

        await group.start("n1")
        leader = await group.wait_leader()
        async with dial(leader) as client:
            await send(client, "orders", b"new")
            assert [b"old", b"new"] == bodies(await pull(client, "orders", 0))
        state = leader.broker.context.state
        assert state.feature_level.number == LOWEST_SERVED
        await wait_until(lambda: timer_lane(state, "orders") != COMMON_LANE)


async def test_a_new_group_uses_the_highest_feature_level(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        members = [await group.wait_leader(), *await group.wait_followers()]
        await wait_until(
            lambda: all(
                member.broker.context.state.feature_level.has(HIGHEST) for member in members
            )
        )
        state = members[0].broker.context.state
        await wait_until(lambda: timer_lane(state, "orders") != COMMON_LANE)
