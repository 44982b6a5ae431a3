"""Stores one message per idempotency key, and responds to repeated sends as to the first.

A leader applies all entries from earlier terms before it serves clients. It therefore needs to
check only the replicated table and its own proposals, and a repeated send writes nothing.

See also: `state.idempotency_keys` is the table, and `duplicate_lookup` detects the retries of sends
without a key.
"""

from collections.abc import Sequence
from typing import Final

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import IllegalMessage, TooManyIdempotencyKeys
from dledger_py.broker.produce.duplicate_lookup import IncomingSend, Original
from dledger_py.broker.produce.resent_dead_letters import is_resent
from dledger_py.broker.state import names
from dledger_py.broker.state.idempotency_keys import GENERATION_MS, hash_key
from dledger_py.broker.state.put_messages import encode_put_messages, with_idempotent_version
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.limits import Usage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import properties as props

KEYS_MAX: Final = 1_000_000
"""The limit on new keys in one generation, which the topics share. A key takes about 100 bytes."""

UNIQUE_ID_CHARS_MAX: Final = 128  # The id is stored with the key. Clients' ids have 32 to 56.


@define(eq=False)
class IdempotentSends:
    """Handles the sends that have an idempotency key, on the leader."""

    broker: BrokerContext
    _waiting: dict[str, list[IncomingSend]] = field(factory=dict, init=False)
    """The repeated sends of each key whose first send is being replicated."""
    _generation: int = field(default=0, init=False)
    _usage: Usage[str] = field(factory=Usage, init=False)
    """The keys that this member has accepted for each topic in the current generation."""

    def key_of(self, request: SendMessage) -> str:
        """Return the key of a request.

        **Raises** `IllegalMessage` if the request is invalid.
        """
        properties = props.decode(request.properties)
        if request.batch or props.TRANSACTION_PREPARED in properties:
            raise IllegalMessage("a batch or a transaction cannot have an idempotency key")
        is_retry = names.is_retry_topic(request.topic) and not is_resent(request)
        if is_retry or names.is_dead_letter_topic(request.topic):
            raise IllegalMessage("a retry or a dead letter cannot have an idempotency key")
        if len(properties.get(props.UNIQ_KEY, "")) > UNIQUE_ID_CHARS_MAX:
            raise IllegalMessage(f"the unique id is longer than {UNIQUE_ID_CHARS_MAX} characters")
        if props.IDEMPOTENCY_KEY not in properties:
            raise IllegalMessage(f"the property {props.IDEMPOTENCY_KEY} is missing")
        return properties[props.IDEMPOTENCY_KEY]

    def store_once(self, topic: str, key: str, send: IncomingSend) -> None:
        """Store the message, or respond with the one that was stored under this key."""
        broker, key_hash = self.broker, hash_key(topic, key)
        state, now_ms = broker.state, broker.now_ms()
        first = state.idempotency_keys.find(key_hash, now_ms)
        if first is not None and not state.deletions.deleted_after(topic, first.position):
            broker.rates.put_duplicates.total += 1
            original = Original(
                unique_id=first.unique_id,
                store_host=first.store_host,
                queue_id=first.queue_id,
                deliver_ms=first.deliver_ms,
            )
            send.respond_as_duplicate([(first.offset, first.position)], original)
        elif key_hash in self._waiting:
            self._waiting[key_hash].append(send)
        elif self._take_room(topic, now_ms):
            self._propose(topic, key, send, now_ms)
        else:
            broker.limits.record("idempotency_keys", f"topic {topic}")
            send.failed(TooManyIdempotencyKeys(topic, KEYS_MAX))

    def _propose(self, topic: str, key: str, send: IncomingSend, now_ms: int) -> None:
        key_hash = hash_key(topic, key)

        def applied(replies: Sequence[MessageReply]) -> None:
            send.stored(replies)
            for repeated_send in self._waiting.pop(key_hash):
                if isinstance(replies[0], Reason):
                    repeated_send.stored(replies)
                else:
                    self.store_once(topic, key, repeated_send)

        def failed(error: Exception) -> None:
            for failed_send in (send, *self._waiting.pop(key_hash)):
                failed_send.failed(error)

        send.create_missing()
        self._waiting[key_hash] = []
        self.broker.put_batch.propose()  # Earlier sends must stay ahead of this one.
        payload = with_idempotent_version(encode_put_messages(now_ms, send.messages))
        self.broker.proposer.submit_with_round(payload, applied, failed)

    def _take_room(self, topic: str, now_ms: int) -> bool:
        """Count a new key, or return False if the topic has used up its share."""
        if self._generation != now_ms // GENERATION_MS:
            self._generation, self._usage = now_ms // GENERATION_MS, Usage()
        state = self.broker.state
        total = state.idempotency_keys.count_at(now_ms) + len(self._waiting)
        if has_room := state.topic_has_room(KEYS_MAX, total, topic, self._usage):
            self._usage.add(topic)
        return has_room
