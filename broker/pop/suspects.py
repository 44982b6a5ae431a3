"""Delivers suspects in shrinking cohorts, until a consumer's death shows which one is guilty.

A *suspect* is a message that was in flight at the deaths of `SUSPECT_DEATHS` consumers in a row.
Those deliveries did not count as attempts, because any other message may have been the cause.

A pop returns one suspect. The suspects that a connection has in flight are its *cohort*. The more
deaths a suspect has seen, the smaller is the cohort that it may join (`COHORT_SIZES`). Harmless
suspects thus finish together, and the connection receives other messages meanwhile.

After the smallest cohort, a suspect is delivered *alone*, and only then does a death count as an
attempt. When a pop finds such a suspect, its connection receives nothing until it has finished its
other messages. It then receives the suspect, and again nothing until it has finished the suspect.
Both waits are limited, so that a slow message cannot keep a whole consumer idle.

Invariant: A suspect that is alone never shares its connection with another suspect.

See also: `owners` detects the deaths, and docs/decisions/bad-messages.md explains the design.
"""

from math import inf
from typing import Final

from attrs import define, field

from dledger_py.broker.pop.owners import PopOwners, is_tracked
from dledger_py.broker.pop.selected import SelectedMessages
from dledger_py.broker.state.handles import PopHandle
from dledger_py.remoting.commands.pop import (
    ALONE_DEATHS,
    COHORT_SIZES,
    SUSPECT_ALONE_MS_MAX,
    SUSPECT_DEATHS,
    SUSPECT_DRAIN_MS_MAX,
    PopMessage,
)
from dledger_py.remoting.router import Connection

RECHECK_MS: Final = 20
"""How often a pop that may not receive messages checks again."""

ABANDONED_MS: Final = 1_000
"""A drain ends if no pop has found the suspect for this long, because another consumer has it."""

TURN_MS_MAX: Final = 1_000
"""After a suspect was alone, other messages go first for as long as it took, up to this limit."""

_ATTRIBUTE_KEY: Final = "suspect gate"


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
    lease_requests: list[SelectedMessages] = field(factory=list, init=False)
    """The first part of each pop whose lease requests are in flight."""
    _cohort: list[PopHandle] = field(factory=list, init=False)
    _drain: _Drain | None = field(default=None, init=False)
    _alone_since_ms: int | None = field(default=None, init=False)
    _turn_until_ms: int = field(default=0, init=False)

    def deaths_max(self, request: PopMessage) -> float | None:
        """Return the most deaths that a selected message may have, or None to select nothing."""
        if not is_tracked(self._connection):
            return inf
        now_ms = self._owners.broker.monotonic_ms()
        self._cohort = list(filter(self._owners.is_leased_or_renewed, self._cohort))
        size = len(self._cohort) + sum(part.is_suspect for part in self.lease_requests)
        if self._alone_since_ms is not None:
            alone_ms = now_ms - self._alone_since_ms
            if size:
                return None if alone_ms < SUSPECT_ALONE_MS_MAX else SUSPECT_DEATHS - 1
            self._alone_since_ms, self._turn_until_ms = None, now_ms + min(alone_ms, TURN_MS_MAX)
        if self._drain is not None and now_ms > self._drain.found_ms + ABANDONED_MS:
            self._drain = None
        if self._drain is not None and self._drain.source != _source(request):
            return None
        if not size and now_ms >= self._turn_until_ms:
            return inf
        cohorts_with_room = sum(size < size_max for size_max in COHORT_SIZES)
        return min(SUSPECT_DEATHS + cohorts_with_room, ALONE_DEATHS) - 1

    def must_be_alone(self, part: SelectedMessages) -> bool:
        """Check whether the consumer's death would count as an attempt for this suspect."""
        return part.is_suspect and part.deaths >= ALONE_DEATHS

    def isolate(self, request: PopMessage) -> bool:
        """Return whether a pop may lease a suspect that must be alone. If not, start to drain."""
        if not is_tracked(self._connection):  # The pops may belong to many consumers.
            return True
        now_ms = self._owners.broker.monotonic_ms()
        drain = self._drain = self._drain or _Drain(_source(request), now_ms, now_ms)
        drain.found_ms = now_ms
        is_busy = self.lease_requests or self._owners.has_leases(self._connection)
        if is_busy and now_ms < drain.started_ms + SUSPECT_DRAIN_MS_MAX:
            return False
        self._drain, self._alone_since_ms = None, now_ms
        return True

    def record_suspect(self, pop: PopHandle) -> None:
        """Add a suspect to the cohort, once its lease request has been applied."""
        if is_tracked(self._connection):
            self._cohort.append(pop)


def gate_of(owners: PopOwners, connection: Connection) -> SuspectGate:
    """Return the gate of a connection."""
    gate: SuspectGate | None = connection.attributes.get(_ATTRIBUTE_KEY)
    if gate is None:
        gate = connection.attributes[_ATTRIBUTE_KEY] = SuspectGate(owners, connection)
    return gate


def _source(request: PopMessage) -> tuple[str, str]:
    return request.consumer_group, request.topic
