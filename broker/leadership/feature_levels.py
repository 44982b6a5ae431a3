"""Raises the broker group's feature level once every member supports a higher one.

If this release supports a higher level than the group's current one, the leader asks the other
members which levels they support. A release that predates feature levels rejects the query, and is
assumed to support only the initial level. The level is not raised while any member is unresponsive.
That member might be running an old release, and would then stop at the first unknown entry.
A disconnected standby site is the exception, because the group does not depend on it.

See also: `state.feature_level` lists the features of each level.
"""

from collections.abc import Callable
from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import SupervisedTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.leadership.standard_tables import create_standard_tables
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.feature_level import ARCHIVE, FIRST, GAPS, HIGHEST
from dledger_py.broker.state.retention_rules import without_ignored_rules
from dledger_py.client.errors import ClientError, ResponseError
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.operations import GetFeatureLevel

log = structlog.get_logger()

QUERY_INTERVAL_S: Final = 1.0
"""The interval between rounds of queries, and the timeout for each query."""

INITIAL_INTERVAL_S: Final = 0.1
"""The interval for the first rounds. It is shorter because members start one by one."""

INITIAL_ROUNDS: Final = 20

LOGGED_TOPICS_MAX: Final = 100  # This keeps the warning to one readable line.


@define(eq=False)
class FeatureLevelUpgrader(SupervisedTask):
    """Queries the other members and proposes the new feature level."""

    broker: BrokerContext
    on_raised: Callable[[], None]
    _changed: trio.Event = field(factory=trio.Event, init=False)

    def role_changed(self) -> None:
        """Wake the task, because this member may have become the leader."""
        self._changed.set()

    async def work(self) -> None:
        if self.broker.state.feature_level.has(GAPS):  # The level may come from a snapshot.
            self.broker.ledger.track_losses()
        while not self.broker.state.feature_level.has(HIGHEST):
            self._changed = trio.Event()
            rounds = 0
            while self.broker.leadership.leads and not self.broker.state.feature_level.has(HIGHEST):
                await self.check()
                rounds += 1
                await trio.sleep(
                    INITIAL_INTERVAL_S if rounds < INITIAL_ROUNDS else QUERY_INTERVAL_S
                )
            if not self.broker.state.feature_level.has(HIGHEST):
                await self._changed.wait()

    async def check(self) -> None:
        """Raise the level if all members support a higher one."""
        levels = [HIGHEST]

        async def query_member(member: str) -> None:
            levels.append(await self._highest_level_of(member))

        async with trio.open_nursery() as nursery:
            for member in self.broker.other_members():
                nursery.start_soon(query_member, member)
        level = min(levels)
        if self.broker.state.feature_level.has(level) or not self.broker.leadership.leads:
            return
        ignored_rules = self._rules_removed_by(level)
        command = RaiseFeatureLevel(stamped_ms=self.broker.now_ms(), level=level)
        try:
            await self.broker.proposer.commit(command)
        except LedgerError as error:
            log.debug("feature_level.not_raised", to_level=level, reason=str(error))
        else:
            log.info("feature_level.raised", to_level=level)
            self.on_raised()
            if self.broker.leadership.leads:
                create_standard_tables(self.broker)
            if ignored_rules:
                log.warning(
                    "feature_level.ignored_rules_removed",
                    count=len(ignored_rules),
                    topics=ignored_rules[:LOGGED_TOPICS_MAX],
                )

    def _rules_removed_by(self, level: int) -> list[str]:
        """Return the topics whose ignored retention attributes this level would remove."""
        state = self.broker.state
        if level < ARCHIVE or state.feature_level.has(ARCHIVE):
            return []
        return sorted(config.name for config in without_ignored_rules(state.topics))

    async def _highest_level_of(self, member: str) -> int:
        """Return the highest level that a member supports, or the initial level if unknown."""
        address = self.broker.client_address_of(member)
        if address is None:
            return FIRST
        try:
            with trio.fail_after(QUERY_INTERVAL_S):
                async with self.broker.dialer.open_as_server(address, member) as connection:
                    reply = await connection.call(GetFeatureLevel(), timeout_s=QUERY_INTERVAL_S)
                    return reply.header.highest
        except ResponseError:
            log.debug("feature_level.earlier_release", member=member)
        except (ClientError, trio.TooSlowError) as error:
            log.debug("feature_level.no_answer", member=member, reason=str(error))
        return FIRST
