"""Raises the broker group's feature level as far as its members allow.

A leader is not ready below `LOWEST_SERVED`, so it first raises a new log or old data to that level.
It does not wait for silent members, or data with one lost member would never open. It does wait
while a member responds with a lower level, because that member would stop at the entry.

A higher level needs a response from every member, because a silent one might run the previous
release. A disconnected standby site is the exception, because the group does not depend on it.

See also: `state.feature_level` lists the features of each level.
"""

from collections.abc import Mapping
from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import ChoreTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.feature_level import ARCHIVE, FIRST, GAPS, HIGHEST, LOWEST_SERVED
from dledger_py.broker.state.retention_rules import without_ignored_rules
from dledger_py.client.errors import ClientError, ResponseError
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.wire.codes import ResponseCode

log = structlog.get_logger()

QUERY_INTERVAL_S: Final = 1.0
"""The interval between rounds of queries, and the timeout for each query."""

INITIAL_INTERVAL_S: Final = 0.1
"""The interval for the first rounds. It is shorter because members start one by one."""

INITIAL_ROUNDS: Final = 20

REMEDY: Final = (
    "this release cannot lead while that member runs; upgrade it or stop it, or run release 0.11 "
    "on all members until the log shows feature_level.raised"
)

LOGGED_TOPICS_MAX: Final = 100  # This keeps the warning to one readable line.


@define(eq=False)
class FeatureLevelUpgrader(ChoreTask):
    """Queries the other members and proposes the new feature level."""

    broker: BrokerContext
    _changed: trio.Event = field(factory=trio.Event, init=False)
    _outdated: set[str] = field(factory=set, init=False)
    """The members that were below `LOWEST_SERVED` in the last round."""

    def subscribe(self) -> None:
        changes = self.broker.changes
        for signal in (changes.ledger_role, changes.readiness, changes.leading):
            self.listen(signal, lambda: self._changed.set())

    async def work(self) -> None:
        broker, level = self.broker, self.broker.state.feature_level
        if level.has(GAPS):  # The level may come from a snapshot.
            broker.ledger.track_losses()
        await self._reach(LOWEST_SERVED)
        broker.changes.readiness.publish()
        await self._reach(HIGHEST)

    async def _reach(self, level: int) -> None:
        """Return once the group has this level. Try to raise it whenever this member leads."""
        broker, rounds = self.broker, 0
        while not broker.state.feature_level.has(level):
            self._changed = trio.Event()
            if self._can_propose():
                await self.check()
                rounds += 1
                if not broker.state.feature_level.has(level):
                    await trio.sleep(
                        INITIAL_INTERVAL_S if rounds < INITIAL_ROUNDS else QUERY_INTERVAL_S
                    )
            else:
                rounds = 0
                await self._changed.wait()

    def _is_served(self) -> bool:
        return self.broker.state.feature_level.has(LOWEST_SERVED)

    def _can_propose(self) -> bool:
        broker, view = self.broker, self.broker.ledger.view
        if self._is_served():
            return broker.leadership.leads
        return view.role == "leader" and view.ready and broker.clock.initialised

    async def check(self) -> None:
        """Raise the level if the members allow a higher one."""
        responses = await self._query_members()
        self._report_outdated(responses)
        levels = (LOWEST_SERVED if level is None else level for level in responses.values())
        level = min((HIGHEST, *levels))
        if self._outdated or self.broker.state.feature_level.has(level) or not self._can_propose():
            return
        ignored_rules = self._ignored_rules()
        command = RaiseFeatureLevel(stamped_ms=self.broker.now_ms(), level=level)
        try:
            await self.broker.proposer.commit(command)
        except LedgerError as error:
            log.debug("feature_level.not_raised", to_level=level, reason=str(error))
        else:
            log.info("feature_level.raised", to_level=level)
            self.broker.changes.level_raised.publish()
            if ignored_rules:
                log.warning(
                    "feature_level.ignored_rules_removed",
                    count=len(ignored_rules),
                    topics=ignored_rules[:LOGGED_TOPICS_MAX],
                )

    def _report_outdated(self, responses: Mapping[str, int | None]) -> None:
        outdated = {
            member: level
            for member, level in responses.items()
            if level is not None and level < LOWEST_SERVED
        }
        for member in sorted(outdated.keys() - self._outdated):
            log.error(
                "feature_level.member_outdated",
                member=member,
                highest_level=outdated[member],
                needed_level=LOWEST_SERVED,
                remedy=REMEDY,
            )
        self._outdated = set(outdated)

    def _ignored_rules(self) -> list[str]:
        """Return the topics whose ignored retention attributes are removed when the level rises."""
        state = self.broker.state
        if state.feature_level.has(ARCHIVE):
            return []
        return sorted(config.name for config in without_ignored_rules(state.topics))

    async def _query_members(self) -> dict[str, int | None]:
        """Return the highest level that each other member supports, or None if it is silent."""
        broker = self.broker
        responses: dict[str, int | None] = dict.fromkeys(broker.other_members())
        # A member listens for clients only once it has heard from the leader. With old data it may
        # run an old release, so it gets the time to start listening.
        has_old_data = not self._is_served() and len(broker.state.topics) > 0

        async def query(member: str) -> None:
            responses[member] = await self._highest_level_of(member)
            while has_old_data and responses[member] is None:
                await trio.sleep(INITIAL_INTERVAL_S)
                responses[member] = await self._highest_level_of(member)

        with trio.move_on_after(QUERY_INTERVAL_S):
            async with trio.open_nursery() as nursery:
                for member in responses:
                    if self._is_served() or broker.ledger.is_connected_to(member):
                        nursery.start_soon(query, member)
        return responses

    async def _highest_level_of(self, member: str) -> int | None:
        address = self.broker.client_address_of(member)
        if address is None:
            return None
        try:
            async with self.broker.dialer.open_as_server(address, member) as connection:
                reply = await connection.call(GetFeatureLevel(), timeout_s=QUERY_INTERVAL_S)
                return reply.header.highest
        except ClientError as error:
            unsupported = ResponseCode.REQUEST_CODE_NOT_SUPPORTED
            if isinstance(error, ResponseError) and error.code == unsupported:
                return FIRST  # Release 0.1 has no feature levels.
            log.debug("feature_level.no_answer", member=member, reason=str(error))
            return None
