"""Shares the arguments of queues and exchanges with the processes that do not declare them.

An argument is stored like a binding to a reserved exchange, whose key is the name of the queue or
exchange. Earlier releases can therefore read and copy its record, and never route a message with
it. The value is in `exchange_type`, which is not part of a binding's identity, so the latest value
applies. A declaration without the argument leaves it in place.

No lookup waits for a broker. The caller decides when to refresh the table.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from attrs import astuple, field, frozen
from attrs.validators import ge, instance_of, le, optional

from dledger_py.integrations.kombu.bindings import BindingTable, StoredBinding

TTL_MS_MAX: Final = 10 * 365 * 24 * 3600 * 1000
"""Ten years, which is well within the longest delay of a message."""

_ALTERNATE: Final = "amq.alternate-exchange"  # AMQP reserves the prefix.
_DEAD_LETTER: Final = "amq.x-dead-letter-exchange"
_PRIORITY: Final = "amq.x-max-priority"
_TTL: Final = "amq.x-message-ttl"


@frozen
class DeadLetterRule:
    """Where a queue's rejected and expired messages go. The order of the fields is stored."""

    exchange: str = field(validator=instance_of(str))
    routing_key: str | None = field(validator=optional(instance_of(str)))
    ttl_ms: int | None = field(validator=optional([instance_of(int), ge(0), le(TTL_MS_MAX)]))


def parse_rule(queue: str, arguments: Mapping[str, Any]) -> DeadLetterRule | None:
    """Return the rule in a queue's arguments. **Raises** ValueError if it is invalid."""
    names = ("x-dead-letter-exchange", "x-dead-letter-routing-key", "x-message-ttl")
    exchange, routing_key, ttl_ms = map(arguments.get, names)
    try:
        return None if exchange is None else DeadLetterRule(exchange, routing_key, ttl_ms)
    except TypeError, ValueError:
        raise ValueError(
            f"the arguments {', '.join(names)} of queue {queue!r} must be two strings and an"
            f" integer from 0 to {TTL_MS_MAX}, got {exchange!r}, {routing_key!r} and {ttl_ms!r}"
        ) from None


def parse_ttl(queue: str, arguments: Mapping[str, Any]) -> int | None:
    """Return the TTL of a queue without a dead-letter exchange, in milliseconds.

    **Raises** ValueError if it is invalid. A TTL of 0 would discard every message, because a
    publisher cannot hand a message directly to a consumer.
    """
    ttl_ms = arguments.get("x-message-ttl")
    if ttl_ms is None or (isinstance(ttl_ms, int) and 1 <= ttl_ms <= TTL_MS_MAX):
        return ttl_ms
    raise ValueError(
        f"without a dead-letter exchange, the argument x-message-ttl of queue {queue!r} must be an"
        f" integer from 1 to {TTL_MS_MAX}, got {ttl_ms!r}"
    )


def share_queue(
    table: BindingTable,
    queue: str,
    rule: DeadLetterRule | None,
    *,
    max_priority: int | None,
    ttl_ms: int | None,
) -> None:
    """Store a work queue's arguments. They are removed together with its bindings."""
    if rule is not None:
        table.bind(_record(_DEAD_LETTER, queue, json.dumps(astuple(rule)), queue=queue))
    elif ttl_ms is not None:
        table.bind(_record(_TTL, queue, str(ttl_ms), queue=queue))
    if max_priority:
        table.bind(_record(_PRIORITY, queue, str(max_priority), queue=queue))


def share_alternate(table: BindingTable, exchange: str, alternate: object) -> None:
    """Store an exchange's alternate. **Raises** ValueError if that is not a name."""
    if not isinstance(alternate, str):
        raise ValueError(
            f"the alternate-exchange of exchange {exchange!r} must be a string, got {alternate!r}"
        )
    table.bind(_record(_ALTERNATE, exchange, alternate))


def belongs_to(binding: StoredBinding, exchange: str) -> bool:
    """Check whether *binding* is one of an exchange's bindings, or its argument."""
    return binding.exchange == exchange or (binding.exchange, binding.key) == (_ALTERNATE, exchange)


def alternate_of(table: BindingTable, exchange: str) -> str | None:
    """Return the exchange that receives what *exchange* cannot route."""
    return _value(table, _ALTERNATE, exchange)


def has_priorities(table: BindingTable, queue: str) -> bool:
    """Check whether a queue has been declared with a maximum priority."""
    return _value(table, _PRIORITY, queue) is not None


def rule_of(table: BindingTable, queue: str) -> DeadLetterRule | None:
    """Return a queue's dead-letter rule."""
    if (text := _value(table, _DEAD_LETTER, queue)) is not None:
        with suppress(RecursionError, TypeError, ValueError):  # Anyone may write to the topic.
            return DeadLetterRule(*json.loads(text))
    return None


def ttl_of(table: BindingTable, queue: str) -> int | None:
    """Return the TTL that a queue was given without a dead-letter exchange, in milliseconds."""
    with suppress(ValueError):  # Anyone may write to the topic.
        return parse_ttl(queue, {"x-message-ttl": int(_value(table, _TTL, queue) or "")})
    return None


def _record(argument: str, name: str, value: str, queue: str | None = None) -> StoredBinding:
    return StoredBinding(exchange=argument, key=name, queue=queue, exchange_type=value)


def _value(table: BindingTable, argument: str, name: str) -> str | None:
    for record in table.last_read(argument):
        if record.key == name:
            return record.exchange_type
    return None
