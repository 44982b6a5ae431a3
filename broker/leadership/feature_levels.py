"""Raises the feature level of the group once every member supports a higher one.

While this member leads and the group is at a lower level than this release supports, it asks all
other members for the highest level that they support. Releases before feature levels refuse the
question and count as the first level. A member that does not answer keeps the group at its level:
it may run such a release, and would have to stop at the first entry that it does not understand.

See also: what the levels bring (`state.feature_level`).
"""

from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import SupervisedTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.feature_level import FIRST, HIGHEST
from dledger_py.client.errors import ClientError, ResponseError
from dledger_py.ledger.config import split_address
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.operations import GetFeatureLevel

log = structlog.get_logger()

ASK_S: Final = 1.0
"""Between two rounds, and the time that a member has to answer."""

SOON_S: Final = 0.1
"""Between the first rounds: the members of a new group start one after another."""

SOON_ROUNDS: Final = 20


@define(eq=False)
class FeatureLevelUpgrader(SupervisedTask):
    """Asks the other members and proposes the new level."""

    broker: BrokerContext
    _changed: trio.Event = field(factory=trio.Event, init=False)

    def role_changed(self) -> None:
        """This member may have become the leader."""
        self._changed.set()

    async def work(self) -> None:
        while not self.broker.state.feature_level.has(HIGHEST):
            self._changed = trio.Event()
            rounds = 0
            while self.broker.leadership.leads and not self.broker.state.feature_level.has(HIGHEST):
                await self.look()
                rounds += 1
                await trio.sleep(SOON_S if rounds < SOON_ROUNDS else ASK_S)
            if not self.broker.state.feature_level.has(HIGHEST):
                await self._changed.wait()

    async def look(self) -> None:
        """Raise the level if all members support a higher one."""
        levels = [HIGHEST]

        async def ask(member: str) -> None:
            levels.append(await self._ask(member))

        async with trio.open_nursery() as nursery:
            for member in self.broker.other_members():
                nursery.start_soon(ask, member)
        level = min(levels)
        if self.broker.state.feature_level.has(level) or not self.broker.leadership.leads:
            return
        command = RaiseFeatureLevel(stamped_ms=self.broker.now_ms(), level=level)
        try:
            await self.broker.proposer.commit(command)
        except LedgerError as error:
            log.debug("feature_level.not_raised", to_level=level, reason=str(error))
        else:
            log.info("feature_level.raised", to_level=level)

    async def _ask(self, member: str) -> int:
        """The highest level that a member supports; the first if it does not say."""
        address = self.broker.client_address_of(member)
        if address is None:
            return FIRST
        host, port = split_address(address, of=member)
        try:
            with trio.fail_after(ASK_S):
                async with self.broker.dialer.open_as_server(host, port) as connection:
                    reply = await connection.call(GetFeatureLevel(), timeout_s=ASK_S)
                    return reply.header.highest
        except ResponseError:
            log.debug("feature_level.earlier_release", member=member)
        except (ClientError, trio.TooSlowError) as error:
            log.debug("feature_level.no_answer", member=member, reason=str(error))
        return FIRST
