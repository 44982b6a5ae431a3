"""What a worker may ask of a process that exists only for it, as under `dledger worker`.

Only the end of its process stops a thread. A worker inside another program has no host, so it waits
for its threads instead.

See also: docs/decisions/time-limits.md.
"""

from collections.abc import Sequence
from typing import Final, Protocol

from attrs import frozen

from dledger_py.client.left_messages import PoppedMessage
from dledger_py.worker.watchdog import Watchdog

EXIT_WAIT_S: Final = 45.0
"""How long a message stays invisible after it was left to a thread. The host exits before then."""


@frozen(kw_only=True)
class LeftCall:
    """A call whose thread runs until its process ends."""

    handler_name: str
    messages: Sequence[PoppedMessage]
    is_overdue: bool
    """Whether the call has exceeded its time limit, and was not just interrupted by a stop."""


class Host(Protocol):
    """The process. Only the event loop uses it."""

    watchdog: Watchdog | None

    overdue_calls: int
    """How many running calls have asked for the replacement. The drain does not wait for them."""

    startup_s: float
    """How long the process took to start, which predicts when its replacement is ready."""

    def replace(self) -> None:
        """Stop accepting messages, finish the other calls, and let a new process take over."""

    def leave(self, call: LeftCall) -> None:
        """Make sure that the process ends within `EXIT_WAIT_S`, and pass an overdue call on."""
