"""Lets a consumer process a suspect alone, so that its death shows whether the suspect is guilty.

A *suspect* is a message that was in flight at the deaths of `SUSPECT_DEATHS` consumers in a row.
Those deliveries did not count as attempts, because any other message may have been the cause.

When a pop finds a suspect, its connection receives nothing until it has finished its other
messages. It then receives the suspect, and again nothing until it has finished the suspect. Both
waits are limited, so that a slow message cannot keep a whole consumer idle.

Invariant: A connection has at most one suspect in flight.

See also: `owners` detects the deaths, and docs/decisions/bad-messages.md explains the design.
"""

from enum import Enum, auto
from typing import Final

from attrs import define, field

from dledger_py.broker.pop.owners import PopOwners, is_tracked
from dledger_py.broker.state.handles import PopHandle
from dledger_py.remoting.commands.pop import SUSPECT_ALONE_MS_MAX, SUSPECT_DRAIN_MS_MAX, PopMessage
from dledger_py.remoting.router import Connection

RECHECK_MS: Final = 20
"""How often a pop that may not receive messages checks again."""

ABANDONED_MS: Final = 1_000
"""A drain ends if no pop has found the suspect for this long, because another consumer has it."""

_ATTRIBUTE_KEY: Final = "suspect gate"


class Allowed(Enum):
    """The messages that a pop may receive."""

    ALL = auto()
    NO_SUSPECTS = auto()
    NONE = auto()


@define
class _Drain:
    source: tuple[str, str]
    """The consumer group and the topic of the suspect."""
    started_ms: int
    found_ms: int


@define(eq=False)
class SuspectGate:
    """Decides which messages the pops of one connection may receive."""

    _owners: PopOwners
    _connection: Connection
    claims: int = field(default=0, init=False)
    """The number of pops whose claims are in flight."""
    _drain: _Drain | None = field(default=None, init=False)
    _taken_ms: int | None = field(default=None, init=False)
    _suspect: PopHandle | None = field(default=None, init=False)
    """The suspect's pop, once its claim has been applied."""

    def allowed(self, request: PopMessage) -> Allowed:
        """Return which messages a search may select."""
        if self._taken_ms is None and self._drain is None:
            return Allowed.ALL
        now_ms = self._owners.broker.monotonic_ms()
        if self._taken_ms is not None:
            suspect = self._suspect
            if self.claims if suspect is None else self._owners.is_leased_or_renewed(suspect):
                is_alone = now_ms < self._taken_ms + SUSPECT_ALONE_MS_MAX
                return Allowed.NONE if is_alone else Allowed.NO_SUSPECTS
            self._taken_ms = self._suspect = None
        if self._drain is not None and now_ms > self._drain.found_ms + ABANDONED_MS:
            self._drain = None
        is_open = self._drain is None or self._drain.source == _source(request)
        return Allowed.ALL if is_open else Allowed.NONE

    def take(self, request: PopMessage) -> bool:
        """Return whether a pop may claim the suspect that it has found. If not, start to drain."""
        if not is_tracked(self._connection):  # The pops may belong to many consumers.
            return True
        now_ms = self._owners.broker.monotonic_ms()
        drain = self._drain = self._drain or _Drain(_source(request), now_ms, now_ms)
        drain.found_ms = now_ms
        is_busy = self.claims or self._owners.has_leases(self._connection)
        if self._taken_ms is not None or (
            is_busy and now_ms < drain.started_ms + SUSPECT_DRAIN_MS_MAX
        ):
            return False
        self._drain, self._taken_ms = None, now_ms
        return True

    def record_suspect(self, pop: PopHandle) -> None:
        """Record the pop of the suspect that `take` has allowed."""
        if self._taken_ms is not None:
            self._suspect = pop


def gate_of(owners: PopOwners, connection: Connection) -> SuspectGate:
    """Return the gate of a connection."""
    gate: SuspectGate | None = connection.attributes.get(_ATTRIBUTE_KEY)
    if gate is None:
        gate = connection.attributes[_ATTRIBUTE_KEY] = SuspectGate(owners, connection)
    return gate


def _source(request: PopMessage) -> tuple[str, str]:
    return request.consumer_group, request.topic
