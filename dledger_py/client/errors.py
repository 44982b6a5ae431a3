"""The client's exceptions, each of which derives from either `Refused` or `Indefinite`.

* `Refused` means that the operation definitely did not happen.
* `Indefinite` means that it may have happened, as after a timeout or a lost connection. For a send,
  the error text says "may have been stored", and `unique_id` can be used to search for the message.

Invalid arguments raise plain `ValueError` or `TypeError`. `InvalidAddress` and `InvalidSetting` are
both `Refused` and `ValueError`, because their values usually come from configuration.
"""

import re
from collections.abc import Sequence

from dledger_py.client.queues import Queue
from dledger_py.remoting.wire.codes import ResponseCode

__all__ = [
    "AccessDenied",
    "CallTimedOut",
    "ClientClosed",
    "ClientError",
    "ClientForked",
    "ClientIdTaken",
    "CommitUncertain",
    "ConnectionLost",
    "ConsumerFailed",
    "GarbageReceived",
    "Indefinite",
    "InvalidAddress",
    "InvalidSetting",
    "MalformedAnswer",
    "NeedsForce",
    "NoNameServer",
    "NoQueue",
    "NoReply",
    "NoRoute",
    "QuotaExceeded",
    "Refused",
    "ResponseError",
    "SendRefused",
    "SendUncertain",
    "TlsFailed",
    "Unreachable",
    "UnsupportedCompression",
]

ONLY_TLS = "this server accepts only TLS"

_DENIAL = re.compile(
    rf"^access denied|^{ONLY_TLS}"
    # Apache's brokers:
    r"|has no permission to access|check signature failed|username cannot be null"
    r"|User:\S+ (is not found|not found|is disabled)"
)


class ClientError(Exception):
    """The base class of all client errors. It is never raised directly.

    `retryable` indicates whether the same call may succeed later. `hint` suggests what the user can
    do, and may be empty.
    """

    retryable: bool = False
    hint: str = ""

    def __init__(self, message: str, *, retryable: bool | None = None, hint: str = "") -> None:
        super().__init__(message)
        if retryable is not None:
            self.retryable = retryable
        if hint:
            self.hint = hint

    def __str__(self) -> str:
        message = str(self.args[0])
        return f"{message} ({self.hint})" if self.hint else message


class Refused(ClientError):
    """The operation definitely did not happen."""


class Indefinite(ClientError):
    """The operation may have happened, or may still happen."""

    retryable = True
    _was_written = True
    """False if the request never left the client, so that a send can report a refusal."""


_CODE_NAMES = {code.value: code.name for code in ResponseCode}


def format_response(code: int, remark: str | None) -> str:
    """Format a response code, its name and the remark, as in `17 (TOPIC_NOT_EXIST): no topic`."""
    code_text = f"{code} ({_CODE_NAMES[code]})" if code in _CODE_NAMES else f"{code}"
    text = (remark or "").strip()  # RocketMQ's remarks may start with a space.
    return f"{code_text}: {text}" if text else code_text


class ResponseError(Refused):
    """A server responded with an error. `code` is the response code, and `remark` is the error
    text.
    """

    def __init__(
        self, code: int, remark: str | None, *, retryable: bool = False, hint: str = ""
    ) -> None:
        super().__init__(
            f"the server responded with code {format_response(code, remark)}",
            retryable=retryable,
            hint=hint,
        )
        self.code = code
        self.remark = remark


class AccessDenied(ResponseError):
    """The request was denied because of invalid credentials or a missing permission."""

    def __init__(self, address: str, remark: str | None, access_key: str | None) -> None:
        hint = f"the request was sent to {address} as user {access_key!r}"
        if access_key is None:
            hint = (
                f"the request was sent to {address} without credentials; use the URL that "
                "`dledger access add-user` prints, or set DLEDGER_CREDENTIALS_FILE"
            )
        super().__init__(ResponseCode.NO_PERMISSION, remark, hint=hint)
        self.args = (remark,)


def is_denial(code: int, remark: str | None) -> bool:
    """Check whether a response reports an access control or TLS failure (`AUTH_ERRORS`).

    Brokers use the same response code when an operator has disabled a topic or consumer group. That
    case is not treated as a denial, so consumers keep retrying.
    """
    return code == ResponseCode.NO_PERMISSION and _DENIAL.search(remark or "") is not None


class Unreachable(Refused):
    """The client could not connect to `address`, so nothing was sent. `reason` gives the cause."""

    retryable = True

    def __init__(self, address: str, reason: str, *, hint: str = "", at_once: bool = False) -> None:
        super().__init__(f"{address} cannot be reached: {reason}", hint=hint)
        self.address = address
        self.reason = reason
        self.at_once = at_once
        """Whether the attempt failed immediately, as for a closed port or an unknown host."""


class TlsFailed(Unreachable):
    """A certificate was rejected, or only one side uses TLS. No request was executed."""

    retryable = False


AUTH_ERRORS = (AccessDenied, TlsFailed)
"""The errors that persist until an operator changes keys, policies or certificates."""


class NoNameServer(Unreachable):
    """No name server responded at any of the addresses passed to `connect`."""

    def __init__(
        self, addresses: Sequence[str], listed: str, *, hint: str, retryable: bool = True
    ) -> None:
        ClientError.__init__(self, f"no name server at {listed}", retryable=retryable, hint=hint)
        self.address = ";".join(addresses)
        self.reason = listed
        self.at_once = False


class InvalidAddress(Refused, ValueError):
    """A URL is invalid, or an address is not host:port. No connection was attempted."""


class InvalidSetting(Refused, ValueError):
    """Credentials or TLS settings are unusable or contradictory. No connection was attempted."""


class NeedsForce(Refused):
    """Raised when a call would drop, strand or reorder unfinished work, or when that cannot be
    ruled out. The message says why. Nothing was changed.
    """

    def __init__(self, costs: Sequence[object]) -> None:
        super().__init__(" ".join(map(str, costs)) + " Pass force=True to accept this.")


class NoRoute(Refused):
    """The name servers have no usable route for `topic`."""

    retryable = True

    def __init__(self, topic: str, reason: str, *, hint: str = "") -> None:
        super().__init__(
            f"no route for topic {topic!r}: {reason}",
            hint=hint
            or "create the topic, enable automatic topic creation, or check that the brokers "
            "have registered with this name server",
        )
        self.topic = topic


class NoQueue(Refused):
    """The queue does not exist, or is not available for this operation."""


class UnsupportedCompression(Refused):
    """The client cannot decompress the message body."""

    def __init__(self, algorithm: str) -> None:
        super().__init__(
            f"cannot decompress the message body ({algorithm})",
            hint="use `Message.stored_body` to get the raw bytes",
        )


class ConsumerFailed(Refused):
    """The consumer cannot continue, for example because a broker rejected its subscription."""


class ClientIdTaken(ConsumerFailed):
    """Another consumer in the group has the same `client_id`, so messages are delivered twice."""

    def __init__(self, client_id: str, remark: str) -> None:
        super().__init__(
            remark or f"client id {client_id!r} is already in use",
            hint="omit client_id= to let `connect` generate a unique id",
        )
        self.client_id = client_id


class ClientClosed(Refused):
    """The client was used after it was closed, usually outside its `connect` block.

    Unlike other refusals, a call that was in progress during the close may have taken effect.
    """

    def __init__(self) -> None:
        super().__init__("the client is closed", hint="use it inside its `with` block")


class ClientForked(Refused):
    """The client was used in a forked child process. Nothing was sent."""

    def __init__(self) -> None:
        super().__init__(
            "this client belongs to the parent process",
            hint="connect again in each process, after the fork",
        )


class ConnectionLost(Indefinite):
    """The connection closed before the response arrived."""


class GarbageReceived(ConnectionLost):
    """The server sent data that violates the RocketMQ protocol, so the client disconnected."""

    def __init__(
        self,
        message: str,
        *,
        retryable: bool | None = None,
        hint: str = "",
        protocol: str | None = None,
    ) -> None:
        hint = hint or (f"the server speaks {protocol}" if protocol else "")
        super().__init__(message, retryable=retryable, hint=hint)
        self.protocol = protocol
        """The protocol that the server actually speaks, or None if it was not recognised."""


class MalformedAnswer(Indefinite):
    """The response could not be parsed. The request may have been executed."""

    retryable = False

    def __init__(self, address: str, why: str) -> None:
        super().__init__(f"received a malformed response from {address}: {why}")


class CallTimedOut(Indefinite):
    """No response arrived before the timeout expired."""


class SendRefused(Refused):
    """The message with `unique_id` was not stored in `topic`."""

    def __init__(
        self, topic: str, unique_id: str, reason: str, *, retryable: bool, hint: str = ""
    ) -> None:
        super().__init__(
            f"message {unique_id} for {topic!r} was not stored: {reason}",
            retryable=retryable,
            hint=hint,
        )
        self.topic = topic
        self.unique_id = unique_id


class QuotaExceeded(SendRefused):
    """The message was not stored, because a quota rejected it until the timeout was nearly over."""

    def __init__(self, topic: str, unique_id: str, reason: str) -> None:
        hint = "send more slowly, use a longer timeout, or ask an operator to raise the quota"
        super().__init__(topic, unique_id, reason, retryable=True, hint=hint)


class SendUncertain(Indefinite):
    """The message may have been stored, because the outcome of at least one attempt is unknown.

    Search `topic` for `unique_id` to find out.
    """

    def __init__(self, topic: str, unique_id: str, reason: str) -> None:
        super().__init__(
            f"message {unique_id} for {topic!r} may have been stored: {reason}",
            hint="search for the unique id before resending, or have consumers discard duplicates",
        )
        self.topic = topic
        self.unique_id = unique_id


class CommitUncertain(Indefinite):
    """A `transaction` block succeeded, but the commit was not confirmed in time.

    The half message has been stored, and this client repeats the commit in the background. If the
    client is closed before that succeeds, the transaction is resolved by a transaction check: the
    broker asks another process in the producer group, which calls its `check` function. Do not undo
    the local transaction, and do not resend the message. `topic` and `unique_id` identify the
    message.

    If `is_pending` is false, the broker no longer has the half message, and will not ask. It has
    expired, or was lost in a restore. Send the message again unless a search finds its id.
    """

    retryable = False

    def __init__(self, topic: str, unique_id: str, reason: str, *, is_pending: bool = True) -> None:
        advice = (
            "this client will commit the message when the broker checks the transaction"
            if is_pending
            else "the half message is gone, so send the message again unless a search finds its id"
        )
        super().__init__(
            f"message {unique_id} for {topic!r} may not be committed yet: {reason}",
            hint=f"do not undo the local transaction; {advice}",
        )
        self.is_pending = is_pending
        self.topic = topic
        self.unique_id = unique_id


class NoReply(Indefinite):
    """The request was stored, but no reply arrived in time.

    A consumer may have handled the request, or may still do so. `topic` and `unique_id` identify
    the request message.
    """

    def __init__(self, topic: str, unique_id: str, timeout_s: float) -> None:
        super().__init__(
            f"request {unique_id} to {topic!r} got no reply within {timeout_s:g} s",
            hint="check that a consumer of the topic is running and calls reply()",
        )
        self.topic = topic
        self.unique_id = unique_id


def no_such_queue(topic: str, queue: object, count: int) -> NoQueue:
    """Return the error for a queue id that does not exist in a topic with *count* queues."""
    if not isinstance(queue, int):
        return NoQueue(f"the queue id must be an int, not {type(queue).__name__} ({queue!r})")
    valid_range = f"expected 0 to {count - 1}" if count else "no queues are usable"
    return NoQueue(f"topic {topic!r} has no queue {queue!r} ({valid_range})")


def ambiguous_queue(topic: str, queue_id: int, found: list[Queue]) -> NoQueue:
    """Return the error for a queue id that exists in several broker groups."""
    names = ", ".join(sorted(queue.broker for queue in found))
    return NoQueue(
        f"queue {queue_id} of topic {topic!r} exists in several broker groups: {names}",
        hint="choose one with broker=",
    )


def consumer_not_admitted(group: str, error: ClientError) -> ConsumerFailed:
    """Convert *error*, one of `AUTH_ERRORS`, to a fatal consumer error."""
    failure = ConsumerFailed(f"consumer group {group!r} cannot consume: {error}")
    failure.__cause__ = error
    return failure


def subscription_refused(expression: str, error: ResponseError) -> ConsumerFailed:
    """Return the error for a filter expression that a broker rejected."""
    return ConsumerFailed(
        f"the broker rejected the filter {expression!r} with code "
        f"{format_response(error.code, error.remark)}",
        hint="see docs/guide/features/filters.md for the filter syntax",
    )
