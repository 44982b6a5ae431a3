"""Tests that a broker group's feature level rises once all of its members support it."""

from collections.abc import Mapping
from types import SimpleNamespace

import pytest
import trio
from attrs import define, field

from dledger_py.broker.admin.members import MemberHandler
from dledger_py.broker.admin.unsupported import with_unsupported_routes
from dledger_py.broker.delay.lanes import timer_lane
from dledger_py.broker.dialer import Dialer
from dledger_py.broker.leadership import feature_levels as level_keeper
from dledger_py.broker.leadership.feature_levels import FeatureLevelUpgrader
from dledger_py.broker.state.feature_level import FIRST, HIGHEST, FeatureLevel
from dledger_py.broker.state.timer_wheel import COMMON_LANE
from dledger_py.remoting.router import routes
from dledger_py.remoting.server import Server
from tests.broker.running_brokers import brokers
from tests.polling import wait_until


@define(eq=False)
class Group:
    """A leader's view of a broker group whose members listen on the given addresses."""

    addresses: Mapping[str, str | None]
    level: FeatureLevel = field(factory=FeatureLevel)
    keeper: FeatureLevelUpgrader = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.keeper = FeatureLevelUpgrader(
            SimpleNamespace(
                state=SimpleNamespace(feature_level=self.level, topics=()),
                leadership=SimpleNamespace(leads=True),
                other_members=lambda: self.addresses,
                client_address_of=self.addresses.get,
                proposer=SimpleNamespace(commit=self.commit),
                now_ms=lambda: 1,
                dialer=Dialer(),
            ),
            on_raised=lambda: None,
        )

    async def commit(self, command) -> None:
        self.level.number = command.level


def consensus() -> MemberHandler:
    """Return the handler of a member that supports all feature levels."""
    return MemberHandler(SimpleNamespace(state=SimpleNamespace(feature_level=FeatureLevel())))


@pytest.mark.parametrize(
    "members, reached",
    [
        ((), HIGHEST),
        (("new", "new"), HIGHEST),
        (("new", "old"), FIRST),
        (("new", "silent"), FIRST),
        (("new", "unknown"), FIRST),
    ],
    ids=lambda value: "+".join(value) or "alone" if isinstance(value, tuple) else str(value),
)
async def test_the_feature_level_rises_once_all_members_support_it(
    monkeypatch, members, reached
) -> None:
    """An older release rejects the request, and a member that is down may run an older release."""
    servers = {
        "new": Server(with_unsupported_routes(routes((consensus(),))), (("127.0.0.1", 0),)),
        "old": Server(with_unsupported_routes(routes(())), (("127.0.0.1", 0),)),
    }
    monkeypatch.setattr(level_keeper, "create_standard_tables", lambda _broker: None)
    addresses: dict[str, str | None] = {"unknown": None}
    # This listener never accepts connections.
    (silent,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    addresses["silent"] = f"127.0.0.1:{silent.socket.getsockname()[1]}"
    if "silent" in members:
        monkeypatch.setattr(level_keeper, "QUERY_INTERVAL_S", 0.05)
    async with silent, trio.open_nursery() as nursery:
        for name, server in servers.items():
            ((host, port),) = await nursery.start(server.run)
            addresses[name] = f"{host}:{port}"
        group = Group({f"{kind}{at}": addresses[kind] for at, kind in enumerate(members)})
        await group.keeper.check()
        nursery.cancel_scope.cancel()

    assert reached == group.level.number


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
