"""Decides whether a repeated send of Apache's remoting clients is a retry.

These clients keep a message's unique id when the application sends the same object again, so a new
send looks like a retry. Nothing in the request tells them apart: every attempt has a new request
id, and most have a new born timestamp. A repeat therefore counts as a retry only if the leader has
evidence that the client missed the response to the original:

- The original is still pending, and the client has waited for about its timeout.
- The original's connection closed before the response was written.
- The previous leader failed before it reported the original as committed.
- The original's connection or leader has gone, and the repeat is the same request, which its born
  timestamp shows. A follower and Java's asynchronous sends repeat a request unchanged.

Invariant: Without such evidence, the message is stored. That includes a retry whose original was
answered on a connection that broke later, which looks like the send of a restarted producer.

See also: docs/decisions/log-based-deduplication.md.
"""

from collections import OrderedDict
from functools import partial
from typing import Final

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.produce.deduplication_cache import DeduplicationCache
from dledger_py.remoting.router import Connection
from dledger_py.remoting.wire.message import Record

TIMED_OUT_MS: Final = 2_500  # The clients wait 3 s, some of which may precede the born timestamp.
CLOSED_MAX: Final = 10_000  # Closed connections. A retry follows the close within seconds.

_WATCHED: Final = "watched_for_lost_responses"


@define(eq=False)
class LostResponses:
    """Knows which responses may not have reached their producers."""

    broker: BrokerContext
    cache: DeduplicationCache
    _closed_at: OrderedDict[bytes, int] = field(factory=OrderedDict, init=False)
    """The end of the applied log when each connection closed, keyed by the client's address."""

    def watch(self, connection: Connection) -> None:
        """Remember when this producer's connection closes."""
        if _WATCHED not in connection.attributes:
            connection.attributes[_WATCHED] = True
            self._closed_at.pop(connection.packed_remote, None)  # The port is used again.
            connection.on_close(partial(self._closed, connection.packed_remote))

    def has_given_up(self, original: Record, repeat: Record) -> bool:
        """Check whether the client has stopped waiting for an original that is still pending."""
        waited_ms = repeat.born_timestamp_ms - original.born_timestamp_ms
        return waited_ms >= TIMED_OUT_MS or original.born_host in self._closed_at

    def has_missed(self, original: Record, repeat: Record) -> bool:
        """Check whether the client has missed the response to an original that is stored."""
        position, failover = original.physical_offset, self.cache.failover
        is_same_request = repeat.born_timestamp_ms == original.born_timestamp_ms
        if failover is not None and position < failover.end_position:
            return is_same_request or position >= failover.confirmed_position
        closed_at = self._closed_at.get(original.born_host)
        return closed_at is not None and (is_same_request or position >= closed_at)

    def _closed(self, address: bytes) -> None:
        broker = self.broker
        if not broker.leadership.leads:
            return  # Another member responds, so this member's position proves nothing.
        position = broker.state.log_losses.position_of(broker.ledger.committed_position)
        self._closed_at[address] = position
        if len(self._closed_at) > CLOSED_MAX:
            self._closed_at.popitem(last=False)
