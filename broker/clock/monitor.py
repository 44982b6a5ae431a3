"""Compares the members' clocks, and transfers leadership if the local clock is wrong.

The clocks are compared every two seconds. A member with a wrong wall clock still stands for
election, because it may have the only complete log. Such a member can safely be the leader, because
it uses the group time. Even so, it transfers leadership to a member with a correct clock if it can.
"""

from functools import partial
from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import ChoreTask
from dledger_py.broker.clock.channel import RESPONSE_TIMEOUT_S, PeerClock
from dledger_py.broker.clock.group_clock import SKEW_MAX_MS, ClockReading
from dledger_py.broker.clock.saved_time import SavedTime, load_time, newest_timestamp, save_time
from dledger_py.broker.context import BrokerContext
from dledger_py.ledger.errors import LedgerError
from dledger_py.runtime import reactor

log = structlog.get_logger()

ROUND_INTERVAL_S: Final = 2.0

INITIAL_ROUND_INTERVAL_S: Final = 0.1
"""The pause between rounds before the clock is initialised.

It is short because a new leader cannot serve clients without a clock.
"""

SAVE_INTERVAL_S: Final = 60.0

HANDOVER_PAUSE_S: Final = 30.0
"""The pause after a failed leadership transfer. Each failed transfer blocks writes for one election
timeout.
"""


@define(eq=False)
class ClockMonitor(ChoreTask):
    """Keeps `broker.clock` up to date."""

    broker: BrokerContext
    _peers: dict[str, PeerClock] = field(factory=dict, init=False)
    _readings: dict[str, ClockReading] = field(factory=dict, init=False)
    """The wall clocks of the other voters in the last round."""
    _wakeup: trio.Event = field(factory=trio.Event, init=False)
    _elected_at: float | None = field(default=None, init=False)
    _save_at: float = field(default=0.0, init=False)
    _handover_at: float = field(default=0.0, init=False)

    def subscribe(self) -> None:
        self.listen(self.broker.changes.ledger_role, self._role_changed)

    def _role_changed(self) -> None:
        """Start the next round immediately if the clock has not been initialised yet."""
        if not self.broker.clock.initialised:
            self._wakeup.set()

    def is_wrong(self, member: str) -> bool:
        """Check whether another member's wall clock was wrong in the last round."""
        reading = self._readings.get(member)
        return reading is not None and self.broker.clock.is_wrong(reading)

    async def work(self) -> None:
        broker, clock = self.broker, self.broker.clock
        files, directory = broker.environment.files, str(broker.config.data_dir)
        if not clock.initialised and (saved := await broker.run_in_thread(self._last_known_time)):
            clock.restore(saved)
        try:
            while True:
                self._wakeup = trio.Event()
                if broker.watch.is_waiting and not clock.initialised:
                    await self._wakeup.wait()
                    continue
                await self._run_round()
                await self._hand_over_if_wrong()
                if clock.initialised and trio.current_time() >= self._save_at:
                    self._save_at = trio.current_time() + SAVE_INTERVAL_S
                    save_clock = partial(save_time, files, directory, clock.saved_state())
                    await broker.run_in_thread(save_clock, abandon_on_cancel=True)
                interval_s = ROUND_INTERVAL_S if clock.initialised else INITIAL_ROUND_INTERVAL_S
                with trio.move_on_at(reactor.next_period(interval_s)):
                    await self._wakeup.wait()
        finally:
            for peer in self._peers.values():
                peer.close()

    def _last_known_time(self) -> SavedTime | None:
        """Return the saved time or, if there is none, the newest timestamp in the log.

        This method blocks, so call it in a worker thread.
        """
        broker = self.broker
        if saved := load_time(broker.environment.files, str(broker.config.data_dir)):
            return saved
        timestamp_ms = newest_timestamp(broker.ledger.log)
        return None if timestamp_ms is None else SavedTime(time_ms=timestamp_ms, uptime_ms=0)

    async def _run_round(self) -> None:
        broker, clock = self.broker, self.broker.clock
        await self._read_peers()
        voters = broker.ledger.members.voters
        readings = self._readings | {broker.config.node: clock.read_wall()}
        was_initialised = clock.initialised
        step_ms = clock.synchronise(
            [readings[name] for name in voters if name in readings], len(voters)
        )
        if not clock.initialised and self._has_been_leader_for(RESPONSE_TIMEOUT_S):
            log.warning("clock.not_compared", voters=len(voters))
            clock.initialise_without_majority()
        if not was_initialised and clock.initialised:
            broker.changes.readiness.publish()
        elif abs(step_ms) > SKEW_MAX_MS:
            self._save_at = 0.0
            broker.held_pops.polls.wake_all()
            broker.changes.clock_stepped.publish(step_ms)

    async def _read_peers(self) -> None:
        broker, ledger = self.broker, self.broker.ledger
        other_voters = [name for name in ledger.members.voters if name != broker.config.node]
        for name in [name for name in self._peers if name not in other_voters]:
            self._peers.pop(name).close()
        readings: dict[str, ClockReading] = {}

        async def read(peer: PeerClock) -> None:
            if (reading := await peer.read()) is not None:
                readings[peer.peer] = reading

        async with trio.open_nursery() as nursery:
            for name in other_voters:
                peer = self._peers.setdefault(name, PeerClock(name, ledger, broker.clock))
                if ledger.is_connected_to(name):
                    nursery.start_soon(read, peer)
                else:
                    peer.close()
        self._readings = readings

    def _has_been_leader_for(self, duration_s: float) -> bool:
        """Check whether this member has been the leader for at least `duration_s`.

        A leader must serve clients even if it cannot read the clocks of a majority.
        """
        if self.broker.ledger.view.role != "leader":
            self._elected_at = None
            return False
        if self._elected_at is None:
            self._elected_at = trio.current_time()
        return trio.current_time() - self._elected_at >= duration_s

    async def _hand_over_if_wrong(self) -> None:
        clock, ledger = self.broker.clock, self.broker.ledger
        if not clock.agreed or not clock.is_wrong() or trio.current_time() < self._handover_at:
            return
        candidates = [name for name in self._readings if not self.is_wrong(name)]
        if (successor := ledger.best_successor(among=candidates)) is None:
            return
        group = self.broker.config.broker_name
        try:
            await self.broker.leadership.hand_over(successor)
        except LedgerError as error:
            self._handover_at = trio.current_time() + HANDOVER_PAUSE_S
            log.warning("clock.not_handed_over", group=group, to=successor, reason=str(error))
        else:
            log.warning("clock.handed_over", group=group, to=successor, skew_ms=clock.skew_ms())
