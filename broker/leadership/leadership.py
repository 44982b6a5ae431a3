"""Decides whether this member may write, and hands the leadership over to another member.

See also: `forwarder` forwards the writes of a member that may not write.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio
from attrs import define, field

from dledger_py.broker.leadership.forwarder import Forwarder
from dledger_py.client.errors import ClientError
from dledger_py.remoting.commands.operations import PrepareToLead

PREPARE_TIMEOUT_S: Final = 1.0  # How long a handover waits for the successor to prepare.
DRAIN_TIMEOUT_S: Final = 0.25  # How long a handover waits for the entries in flight.
DRAIN_POLL_INTERVAL_S: Final = 0.001


@define(eq=False)
class Leadership(Forwarder):
    """Tracks whether this member may write, and forwards requests to other members."""

    on_handover: Callable[[], None] = field(default=lambda: None, init=False)
    """Called when a handover starts or ends. Either event may change `leads`."""
    _handovers: int = field(default=0, init=False)
    _changed: trio.Event = field(factory=trio.Event, init=False)

    async def hand_over(self, successor: str, *, prepare_s: float = PREPARE_TIMEOUT_S) -> None:
        """Transfer leadership without failing any write.

        Writes in flight complete first, and new writes wait for the successor.

        **Raises** the same errors as `Ledger.transfer_leadership`.
        """
        await self.prepare(successor, prepare_s)
        async with self.writes_held():
            await self.broker.ledger.transfer_leadership(successor)

    @asynccontextmanager
    async def writes_held(self) -> AsyncIterator[None]:
        """Let the writes in flight complete, and make new ones wait until the block ends."""
        ledger = self.broker.ledger
        self.broker.flush_now()
        self._adjust_handover_count(+1)
        try:
            with trio.move_on_after(DRAIN_TIMEOUT_S):
                while ledger.has_pending_proposals:  # noqa: ASYNC110 - no event on the hot path
                    await trio.sleep(DRAIN_POLL_INTERVAL_S)
            yield
        finally:
            self._adjust_handover_count(-1)

    async def prepare(self, successor: str, timeout_s: float = PREPARE_TIMEOUT_S) -> None:
        """Ask the successor to prepare for leadership.

        Preparation only shortens the pause in writes, so failures are ignored.
        """
        address = self.broker.client_address_of(successor)
        if address is None or successor == self.node:
            return
        with trio.move_on_after(timeout_s), suppress(ClientError):
            async with self.dialer.open_as_server(address, successor) as connection:
                await connection.call(PrepareToLead(), timeout_s=timeout_s)

    def _adjust_handover_count(self, change: int) -> None:
        self._handovers += change
        self.role_changed()
        self.on_handover()

    def role_changed(self) -> None:
        """Update `leads` and wake the waiting requests.

        Call this immediately whenever the role or the leader changes.
        """
        view = self.broker.view()
        self.leads = view.role == "leader" and view.ready and not self._handovers
        self._changed.set()
        self._changed = trio.Event()
        super().role_changed()

    def next_role_change(self) -> trio.Event:
        """Return an event that is set the next time this member's role or the leader changes."""
        return self._changed
