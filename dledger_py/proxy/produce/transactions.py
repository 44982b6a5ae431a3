"""Handles EndTransaction.

The transaction id is the message id, and the producer group has the same name as the topic. Brokers
identify a half message by its log position. The proxy remembers that position from the send or from
the transaction check. If the transaction started on another proxy, this proxy looks up the position
in the brokers' key index.
"""

from typing import Final

from attrs import define, field, frozen

from dledger_py.access.permissions import PUB
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.produce.properties import ID_CHARS_MAX
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import OK, ProxyError
from dledger_py.remoting.commands.queries import QueryMessage
from dledger_py.remoting.commands.system_topics import HALF_TOPIC
from dledger_py.remoting.commands.transactions import COMMIT, NOT_PENDING, ROLLBACK, EndTransaction
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import decode_records

CACHED_LOCATIONS_MAX: Final = 10_000  # Older locations are looked up on the brokers.
CANDIDATES_MAX: Final = 32  # the maximum number of results in a lookup by message id

_OUTCOMES: Final = {pb.COMMIT: COMMIT, pb.ROLLBACK: ROLLBACK}


@frozen(kw_only=True)
class HalfMessageLocation:
    """The location of a half message."""

    broker: str
    offset: int
    position: int


@define(eq=False)
class TransactionHandler:
    """Commits and rolls back transactions."""

    proxy: ProxyContext
    _half_locations: dict[tuple[str, str], HalfMessageLocation] = field(factory=dict, init=False)

    def remember(self, topic: str, transaction_id: str, location: HalfMessageLocation) -> None:
        if len(transaction_id) <= ID_CHARS_MAX:
            self._half_locations[topic, transaction_id] = location
        if len(self._half_locations) > CACHED_LOCATIONS_MAX:
            del self._half_locations[next(iter(self._half_locations))]

    async def end(
        self, caller: Caller, request: rpc.EndTransactionRequest
    ) -> rpc.EndTransactionResponse:
        """End a transaction, and respond once the broker has committed the outcome.

        **Raises** ProxyError if the transaction is not found or the broker rejects the request.
        """
        topic, transaction_id = caller.topic(request.topic, PUB), request.transaction_id
        if not transaction_id.strip():
            raise ProxyError(pb.INVALID_TRANSACTION_ID, "transaction id cannot be empty")
        location = self._half_locations.get((topic, transaction_id)) or await self._find(
            topic, transaction_id
        )
        if outcome := _OUTCOMES.get(request.resolution):
            await self._end(caller, topic, location, outcome)
            self._half_locations.pop((topic, transaction_id), None)
        return rpc.EndTransactionResponse(status=OK)

    async def _end(
        self, caller: Caller, topic: str, location: HalfMessageLocation, outcome: int
    ) -> None:
        request = EndTransaction(
            topic=topic,
            producer_group=topic,
            tran_state_table_offset=location.offset,
            commit_log_offset=location.position,
            commit_or_rollback=outcome,
            from_transaction_check=True,  # Clients do not expect a late outcome to be rejected.
        )
        try:
            await self.proxy.brokers.call(caller, location.broker, request)
        except ProxyError as error:
            # Ignore the error if the transaction has already ended and the new leader does not know
            # the outcome. This usually means that an earlier attempt of this request succeeded.
            if str(error) != f"{NOT_PENDING} {location.position}":
                raise

    async def _find(self, topic: str, transaction_id: str) -> HalfMessageLocation:
        brokers, accept = self.proxy.brokers, (0, ResponseCode.QUERY_NOT_FOUND)
        query = QueryMessage(
            topic=HALF_TOPIC,
            key=transaction_id[:ID_CHARS_MAX],
            by_unique_key=True,
            max_num=CANDIDATES_MAX,
            begin_timestamp=0,
            end_timestamp=2**63 - 1,
        )
        for broker in (await self.proxy.metadata.topic(topic)).queues:
            reply = await brokers.call(brokers.as_server(), broker, query, accept=accept)
            for record in decode_records(reply.body):
                record_key = record.property(props.REAL_TOPIC), record.property(props.UNIQ_KEY)
                if record_key == (topic, transaction_id):
                    position = record.physical_offset
                    return HalfMessageLocation(
                        broker=broker, offset=record.queue_offset, position=position
                    )
        raise ProxyError(pb.INTERNAL_SERVER_ERROR, "cannot found transaction data")
