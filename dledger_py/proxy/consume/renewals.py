"""Keeps messages invisible while push consumers process them, and releases abandoned messages.

The proxy keeps a *lease* for each message that is being processed, and *renews* the lease by
extending the message's invisible time.

Invariants:
- Losing the leases never loses messages, because a message is redelivered when its lease expires.
- The client's handle stays valid across renewals, so the client can use it through any proxy. The
  renewals themselves use the broker's latest handle. If the client acknowledges the message or
  changes its invisible time through another proxy, this proxy's next renewal fails and the lease
  ends.
- A lease ends with the client's connection, because the client may never have received the message.
  It does not end with the Telemetry stream, which some clients reopen regularly.

Source: RocketMQ's DefaultReceiptHandleManager.java.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

import trio
from attrs import define, evolve, field

from dledger_py.limits import Usage
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.consume.receipts import ReceiptHandle
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.owners import CURRENT_OWNER
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.commands.pop import Outcome
from dledger_py.remoting.wire.codes import ResponseCode

INVISIBLE_MS: Final = 60_000
RENEW_AFTER_S: Final = 35.0  # This leaves time for an election.
HEARTBEAT_TIMEOUT_S: Final = 32.0  # three missed heartbeats
LEASE_S_MAX: Final = 3 * 3600.0
SCAN_INTERVAL_S: Final = 2.0
ACK_GRACE_MS: Final = 1_000  # Acknowledgements may still be in flight at client shutdown.
LEASES_MAX: Final = 100_000  # the limit on changed invisible times in one broker group
CONCURRENT_REQUESTS_MAX: Final = 32  # per client


_LeaseKey = tuple[str, str, str]
"""The consumer group, the topic and the text of the handle that the client holds."""


@define(eq=False)
class _Lease:
    receipt: ReceiptHandle
    renew_at: float
    ends_at: float
    addresses: set[str]
    """The connections of the receive call and of the client's Telemetry stream. They differ behind
    a load balancer that opens a connection per call. The lease ends when both have closed.
    """
    renewed_receipt: ReceiptHandle | None = None
    """The handle from the latest renewal, if there has been one."""


@define(eq=False)
class _Consumer:
    caller: Caller
    last_heartbeat_at: float = 0.0
    may_have_died: bool = False
    """Whether the client has shown no sign of life since its Telemetry stream ended."""
    leases: dict[_LeaseKey, _Lease] = field(factory=dict)


@define(eq=False)
class Renewals:
    """Manages the leases on push consumers' messages."""

    proxy: ProxyContext
    _usage: Usage[str] = field(factory=Usage, init=False)
    """The number of leases of each consumer group."""
    _consumers: dict[tuple[str, str], _Consumer] = field(factory=dict, init=False)
    _in_progress: set[tuple[_Consumer, str]] = field(factory=set, init=False)
    """The renewals in progress. They are tracked per broker group, so an unavailable group does not
    delay the others.
    """

    @property
    def count(self) -> int:
        return self._usage.total

    def check_room(self, group: str) -> None:
        """**Raises** ProxyError if the consumer group has used up its share of the leases."""
        # The receive calls that are already waiting can take a group beyond the limit.
        if self.count >= LEASES_MAX and self._usage.reserve_for(LEASES_MAX, group) <= 0:
            self.proxy.reached.record("proxy_leases", f"group {group}")
            raise ProxyError(pb.TOO_MANY_REQUESTS, "too many messages are awaiting acknowledgement")

    def begin(self, caller: Caller, group: str, receipts: Iterable[ReceiptHandle]) -> None:
        """Start the leases on messages that were popped with `INVISIBLE_MS`.

        The handles must be renewable.
        """
        leases = self._consumers.setdefault(caller.key, _Consumer(caller)).leases
        self.on_heartbeat(caller)
        now, count = trio.current_time(), len(leases)
        renew_at, ends_at = now + RENEW_AFTER_S, now + LEASE_S_MAX
        session = self.proxy.sessions.get(caller)
        addresses = {caller.address, (session.caller if session else caller).address}
        for receipt in receipts:
            lease = _Lease(receipt, renew_at, ends_at, addresses)
            leases[group, receipt.topic, receipt.text] = lease
        self._usage.add(group, len(leases) - count)

    def find(self, caller: Caller, group: str, topic: str, text: str) -> ReceiptHandle | None:
        """Return the leased handle that has this text, which saves decoding it."""
        consumer = self._consumers.get(caller.key)
        lease = consumer.leases.get((group, topic, text)) if consumer else None
        return lease.receipt if lease else None

    def end(self, caller: Caller, receipt: ReceiptHandle) -> ReceiptHandle:
        """End a message's lease and return its latest handle, which the broker can find faster."""
        consumer = self._consumers.get(caller.key)
        lease = consumer.leases.pop(_key(receipt), None) if consumer else None
        if lease is None:
            return receipt
        self._usage.add(receipt.group, -1)
        return lease.renewed_receipt.renewable() if lease.renewed_receipt else receipt

    def release(
        self,
        caller: Caller,
        receipts: Sequence[ReceiptHandle],
        after_ms: int = 0,
        *,
        outcome: Outcome = Outcome.RELEASE,
    ) -> None:
        """Release messages for redelivery.

        If a release fails, the message is redelivered once its invisible time has elapsed.
        """
        pending_receipts = iter([self.end(caller, receipt.renewable()) for receipt in receipts])

        async def work() -> None:
            for receipt in pending_receipts:
                with suppress(ProxyError):
                    await receipt.report(self.proxy.brokers, caller.detached(), outcome, after_ms)

        if not self.proxy.nursery.cancel_scope.cancel_called:
            for _ in receipts[:CONCURRENT_REQUESTS_MAX]:
                self.proxy.nursery.start_soon(work)

    def on_heartbeat(self, caller: Caller) -> None:
        if consumer := self._consumers.get(caller.key):
            consumer.caller, consumer.last_heartbeat_at = caller.detached(), trio.current_time()
            consumer.may_have_died = False

    def disconnected(self, caller: Caller) -> None:
        """Postpone a client's renewals until it sends a heartbeat or opens another stream."""
        if consumer := self._consumers.get(caller.key):
            consumer.last_heartbeat_at, consumer.may_have_died = trio.current_time(), True

    def terminated(self, caller: Caller) -> None:
        if consumer := self._consumers.get(caller.key):
            receipts = [lease.receipt for lease in consumer.leases.values()]
            self.release(caller, receipts, ACK_GRACE_MS, outcome=Outcome.UNSTATED)

    async def run(self) -> None:
        """Renew leases as they become due, until cancelled."""
        self._in_progress.clear()  # A crash has cancelled the renewals of an earlier call.
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(SCAN_INTERVAL_S)
                self.start_due(nursery, trio.current_time())

    def start_due(self, nursery: trio.Nursery, now: float) -> None:
        """Start the renewals that are due, and drop the leases that have expired."""
        open_connections = self.proxy.connection_reporter
        for key, consumer in list(self._consumers.items()):
            # A consumer with a session is still connected, and may only be too busy to send calls.
            if self.proxy.sessions.get(consumer.caller):
                consumer.last_heartbeat_at, consumer.may_have_died = now, False
            is_silent = now - consumer.last_heartbeat_at > HEARTBEAT_TIMEOUT_S
            due_receipts: dict[str, list[ReceiptHandle]] = {}
            for lease in list(consumer.leases.values()):
                receipt = lease.receipt
                is_connected = any(address in open_connections for address in lease.addresses)
                if is_silent or not is_connected or lease.ends_at <= now:
                    self.end(consumer.caller, receipt)
                elif lease.renew_at <= now and not consumer.may_have_died:
                    due_receipts.setdefault(receipt.handle.broker_name, []).append(receipt)
            if not consumer.leases:
                del self._consumers[key]
            for broker, receipts in due_receipts.items():
                if (consumer, broker) not in self._in_progress:
                    self._in_progress.add((consumer, broker))
                    nursery.start_soon(self._renew_all, consumer, broker, receipts)

    async def _renew_all(
        self, consumer: _Consumer, broker: str, receipts: list[ReceiptHandle]
    ) -> None:
        CURRENT_OWNER.set(consumer.caller.owner)
        pending_receipts = iter(receipts)
        async with trio.open_nursery() as nursery:
            for _ in receipts[:CONCURRENT_REQUESTS_MAX]:
                nursery.start_soon(self._renew, consumer, pending_receipts)
        self._in_progress.remove((consumer, broker))

    async def _renew(self, consumer: _Consumer, pending_receipts: Iterator[ReceiptHandle]) -> None:
        for receipt in pending_receipts:
            lease = consumer.leases.get(_key(receipt))
            if lease is None:
                continue
            # A handle that is not renewable fails if the client has changed the invisible time.
            latest_receipt = lease.renewed_receipt or evolve(
                receipt, handle=evolve(receipt.handle, revive_qid=0)
            )
            try:
                lease.renewed_receipt = await latest_receipt.report(
                    self.proxy.brokers, consumer.caller, Outcome.RENEW, INVISIBLE_MS
                )
                lease.renew_at = trio.current_time() + RENEW_AFTER_S
            except ProxyError as error:
                is_full = error.broker_code == ResponseCode.SERVICE_NOT_AVAILABLE
                if not is_full and error.code not in (pb.PROXY_TIMEOUT, pb.TOO_MANY_REQUESTS):
                    self.end(consumer.caller, receipt)


def _key(receipt: ReceiptHandle) -> _LeaseKey:
    return receipt.group, receipt.topic, receipt.text
