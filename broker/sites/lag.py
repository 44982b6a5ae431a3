"""Measures on a standby member what a promotion would lose.

The member asks the leader for its commit index and its count of messages, and compares them with
its own. The result stays readable when the other site is gone.

Invariants: The lag in time is an upper bound that is at most `FRESH_S` old. It keeps growing while
there is no response, because the other site may still be accepting writes.
"""

from typing import Final

import structlog
import trio
from attrs import define, field, frozen

from dledger_py.actors import Chore, ChoreTask
from dledger_py.broker.archive.open_chunks import file_name
from dledger_py.broker.archive.standby_objects import StandbyObjects
from dledger_py.broker.clock.saved_time import newest_timestamp
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.leadership.profile import profile_of
from dledger_py.broker.sites.peers import connect_to_member, request_status
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.connection import Connection
from dledger_py.monitoring.succession import Profile
from dledger_py.remoting.commands.sites import GetSiteStatus, SiteStatus, StandbyLag

log = structlog.get_logger()

POLL_INTERVAL_S: Final = 0.5
FRESH_S: Final = 2 * POLL_INTERVAL_S

CONTACT_TIMEOUT_S: Final = 3.0
"""How long a response counts as contact. This outlasts an election at the active site."""


@frozen(kw_only=True)
class _Measurement:
    at: float
    leader: SiteStatus
    own_messages: int


@define(eq=False)
class LagMeter(ChoreTask):
    """Polls the leader while this member's site is not the active one."""

    broker: BrokerContext
    _objects: Chore[StandbyObjects]
    _complete_at: float | None = field(default=None, init=False)
    """The Trio time up to which the local log has every acknowledged write."""
    _last: _Measurement | None = field(default=None, init=False)
    _changed: trio.Event = field(factory=trio.Event, init=False)

    def subscribe(self) -> None:
        self.listen(self.broker.changes.members, lambda: self._changed.set())

    def lag(self) -> StandbyLag | None:
        """Return the current lag, or None if this is not a standby member or it has no command.

        A superseded member has no lag, because it may have accepted writes long after the fork.
        """
        broker, last, now = self.broker, self._last, trio.current_time()
        if self._complete_at is None or not self._is_needed():
            return None
        own_messages = broker.state.queues.messages_total
        in_contact = last is not None and now < last.at + CONTACT_TIMEOUT_S
        if last is not None and now < last.at + FRESH_S:
            now, own_messages = last.at, last.own_messages
        health, theirs = broker.archive.health, Profile(last.leader.settings if last else {})
        # Chunks stay unchecked for as long as the archive's folder cannot be listed.
        unchecked = filter(None, map(broker.state.archive.get, broker.archive.unchecked))
        unseen = (chunk.id for chunk in unchecked if file_name(chunk) not in broker.archive.held)
        return StandbyLag(
            behind_ms=max(0, round((now - self._complete_at) * 1000)),
            messages=max(0, last.leader.messages - own_messages) if last else None,
            missing_chunks=len(
                self._objects.current.missing().union(
                    health.missing, health.damaged_objects, unseen
                )
            ),
            in_contact=in_contact,
            copying=broker.ledger.parts.background_copy.is_running,
            different_settings=profile_of(broker).differences(theirs),
        )

    async def work(self) -> None:
        while True:
            self._changed = trio.Event()
            if not self._is_needed():
                self._last = self._complete_at = None
                await self._changed.wait()
                continue
            await self._read_log_time()
            if (leader := self.broker.ledger.view.leader) is not None:
                try:
                    await self._poll(leader)
                except ClientError as error:
                    log.debug("site.lag_not_measured", leader=leader, reason=str(error))
            await trio.sleep(POLL_INTERVAL_S)

    def _is_needed(self) -> bool:
        return self.broker.ledger.members.is_standby

    async def _poll(self, leader: str) -> None:
        async with connect_to_member(self.broker, leader) as connection:
            while self._is_needed() and self.broker.ledger.view.leader == leader:
                await self._measure(connection)
                await trio.sleep(POLL_INTERVAL_S)

    async def _measure(self, connection: Connection) -> None:
        ledger, requested_at = self.broker.ledger, trio.current_time()
        ledger.apply_postponed()
        own_messages = self.broker.state.queues.messages_total
        status = await request_status(connection, GetSiteStatus())
        if not status.leads:
            return
        if ledger.applied_index >= status.commit_index and not ledger.sites.is_fenced:
            self._complete_at = requested_at
        else:
            await self._read_log_time()
        self._last = _Measurement(at=trio.current_time(), leader=status, own_messages=own_messages)

    async def _read_log_time(self) -> None:
        broker = self.broker
        written = max(broker.ledger.applied_index, broker.ledger.log.durable_index)
        stamped_ms = await broker.run_in_thread(newest_timestamp, broker.ledger.log, written)
        if stamped_ms is not None:
            now_ms = broker.now_ms()
            if not broker.clock.initialised:  # After a reboot, it omits the machine's downtime.
                now_ms += max(0, broker.clock.skew_ms())
            written_at = trio.current_time() - max(0, now_ms - stamped_ms) / 1000
            self._complete_at = max(written_at, self._complete_at or written_at)
