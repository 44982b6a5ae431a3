"""Finds the store time of the oldest message in the log, for the broker's runtime statistics."""

from attrs import define, field

from dledger_py.broker.state.log_losses import LogLosses
from dledger_py.broker.store.entry_times import first_message
from dledger_py.broker.store.message_reader import MessageReader
from dledger_py.ledger.ledger import Ledger


@define(eq=False)
class OldestMessage:
    """Looks up the oldest message in the log, and caches its position."""

    ledger: Ledger
    reader: MessageReader
    losses: LogLosses
    _first_index: int = field(default=-1, init=False)
    """The first index of the log at the time of the last lookup."""
    _position: int | None = field(default=None, init=False)

    def stored_ms(self) -> int:
        """Return the store time, or -1 if there are no messages or the read would block."""
        log = self.ledger.log
        if self._position is None or self._first_index != log.first_index:
            self._first_index = log.first_index
            self._position = first_message(log, log.first_index)
        if self._position is None:
            return -1
        try:
            return self.reader.stored_ms(self.losses.position_of(self._position), nowait=True)
        except BlockingIOError:
            return -1
