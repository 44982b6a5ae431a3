"""The retry policy and backoff delays. Callers supply the time and the random numbers.

Invariants:

* A response code says whether the request was executed. `GIVE_UP` and `TRY_AGAIN` mean that it was
  not executed, and `DONE` means that it was. `UNCERTAIN` means that the outcome is unknown.
  Retrying is then safe only because every attempt of a send carries the same unique id. Apache's
  brokers ignore that id, so `APACHE_UNCERTAIN_ATTEMPTS_MAX` limits such retries.
* One deadline covers all attempts of a call, and the number of attempts is unlimited. A call
  therefore survives an election if its timeout is long enough.
* Delays start at 20 ms and double up to 200 ms. An election takes a few hundred milliseconds, so
  longer delays would prolong the outage. Each delay is multiplied by a random factor between 0.5
  and 1, so that waiting producers do not all retry at the same moment.

The codes are RocketMQ's. Like RocketMQ 5's Java client, this module retries after codes 1, 2, 14,
16, 17, 204, 205 and 1500. However, after code 16 (NO_PERMISSION), it retries only on another
*broker group*.
"""

from enum import Enum

from attrs import frozen

from dledger_py.client.errors import ClientError, ConnectionLost, ResponseError, Unreachable
from dledger_py.remoting.commands.remarks import MESSAGE_NOT_FOUND, QUOTA_WAIT_MS, is_throttled

FIRST_PAUSE_S = 0.02
LONGEST_PAUSE_S = 0.2

ATTEMPT_TIMEOUT_S = 2.0
"""The timeout for one attempt, which counts from the last progress of a slow transfer.

It is long enough for a broker group to replace a hung leader. The Java and Go clients allow 3 s for
the whole call, including all attempts.
"""

CALL_TIMEOUT_S = 10.0
"""The default timeout for a call, which is long enough for several elections."""

APACHE_UNCERTAIN_ATTEMPTS_MAX = 2
"""How many attempts of one send may end with an unknown outcome at Apache's brokers.

Each of them can store a copy. One repetition lets a send survive a lost connection or master.
"""

UNKNOWN_TOPIC_TIMEOUT_S = 3.0
"""How long to keep retrying when a topic is unknown. A newly started name server has no routes
until the brokers register, but a misspelt topic should not use up the whole timeout.
"""


class RetryDecision(Enum):
    """What a response code means for retrying a call."""

    DONE = "it happened"
    TRY_AGAIN = "it did not happen; another attempt may succeed"
    TRY_ELSEWHERE = "it did not happen; only another broker group may accept it"
    UNCERTAIN = "it may have happened; another attempt may tell"
    GIVE_UP = "it did not happen and never will"


_SEND_DECISIONS = {
    0: RetryDecision.DONE,
    10: RetryDecision.DONE,  # Stored, but the disk flush timed out.
    11: RetryDecision.DONE,  # Stored, but no replica was available.
    12: RetryDecision.DONE,  # Stored, but the replicas did not confirm in time.
    1: RetryDecision.UNCERTAIN,  # A handler failed, possibly after storing the message.
    2: RetryDecision.TRY_AGAIN,  # The broker is busy.
    14: RetryDecision.TRY_AGAIN,  # The broker group has no leader.
    16: RetryDecision.TRY_ELSEWHERE,
    17: RetryDecision.TRY_AGAIN,  # The route is stale, or the topic is being created.
    204: RetryDecision.TRY_AGAIN,
    205: RetryDecision.TRY_AGAIN,
    215: RetryDecision.TRY_AGAIN,  # Flow control rejected the request.
    1500: RetryDecision.TRY_AGAIN,  # The server is shutting down.
}


STORED_CODES = tuple(
    code for code, decision in _SEND_DECISIONS.items() if decision is RetryDecision.DONE
)
"""The response codes of a send whose message was stored."""


def classify_send(code: int) -> RetryDecision:
    """Classify the response *code* of a send."""
    return _SEND_DECISIONS.get(code, RetryDecision.GIVE_UP)


def is_message_missing(error: ResponseError) -> bool:
    """Check whether a send-back names a deleted message. Its code looks like a temporary error."""
    return MESSAGE_NOT_FOUND in (error.remark or "")


def is_unknown_queue(code: int, remark: str | None) -> bool:
    """Check whether a send was rejected for its queue id, by this broker or by Apache's."""
    return code == 29 and (remark or "").startswith(("invalid queue id", "request queueId["))


_MEMBER_FAILED = frozenset({1, 14})


def member_failed(code: int) -> bool:
    """Check whether *code* means that another member of the broker group may succeed.

    These codes mean that the member has lost its leadership or does not know the leader.
    """
    return code in _MEMBER_FAILED


_READ_TRY_AGAIN = frozenset({1, 2, 14, 17, 24, 25, 215, 1500})


def classify_read(code: int) -> RetryDecision:
    """Classify the response *code* of a request that is safe to repeat."""
    if code == 0:
        return RetryDecision.DONE
    return RetryDecision.TRY_AGAIN if code in _READ_TRY_AGAIN else RetryDecision.GIVE_UP


def is_transient(error: ClientError) -> bool:
    """Check whether a request that is safe to repeat may succeed after *error*."""
    if isinstance(error, ResponseError):
        return classify_read(error.code) is not RetryDecision.GIVE_UP
    return error.retryable


@frozen
class BackOff:
    """Exponential backoff from `first_s` to `longest_s`, with up to 50% jitter."""

    first_s: float = FIRST_PAUSE_S
    longest_s: float = LONGEST_PAUSE_S

    def pause_s(self, failures: int, roll: float) -> float:
        """Return the delay after *failures* failed attempts.

        *failures* must be at least 1, and *roll* is a random number in [0, 1).
        """
        assert failures >= 1, failures
        assert 0 <= roll < 1, roll
        doublings = min(failures - 1, 30)
        ceiling_s: float = min(self.longest_s, self.first_s * 2**doublings)
        return ceiling_s * (0.5 + roll / 2)


SEND_BACK_OFF = BackOff()

THROTTLED_BACK_OFF = BackOff(first_s=0.05, longest_s=1.0)
"""The backoff after a quota rejected a request. A quota saves up only one second of its rate."""

THROTTLED_ATTEMPT_S = QUOTA_WAIT_MS / 1000 + 0.25
"""The time that an attempt needs while a quota is exceeded.

The broker may delay the attempt, and a timeout would make the outcome unknown.
"""

REDELIVERY_BACK_OFF = BackOff(first_s=1.0, longest_s=60.0)
"""The backoff before redelivering a message whose handler failed."""

CONSUME_BACK_OFF = BackOff(first_s=0.1, longest_s=3.0)
"""The backoff for a consumer's background loops. The Java and Go clients always wait 3 s."""

QUICK_RECONNECTS = 50
"""The number of reconnection attempts before a consumer's delay starts to grow.

These attempts take about four seconds. A load balancer needs a few health checks to find the next
leader, and backing off sooner could double the outage.
"""


def is_over_quota(error: ClientError) -> bool:
    """Check whether *error* is a broker's report that a quota was exceeded."""
    return isinstance(error, ResponseError) and is_throttled(error.code, error.remark)


def consumer_pause_s(error: ClientError, failures: int, roll: float) -> float:
    """Return a consumer's delay after *failures* consecutive failures. *error* is the latest."""
    if is_over_quota(error):  # The broker has already made the request wait.
        return THROTTLED_BACK_OFF.pause_s(1, roll)
    if isinstance(error, Unreachable | ConnectionLost):
        failures = max(1, failures - QUICK_RECONNECTS)
    return CONSUME_BACK_OFF.pause_s(failures, roll)


def reserve_s(timeout_s: float) -> float:
    """Return how long before its deadline a send stops retrying.

    A later attempt could be cut off by the deadline, which would turn a refusal into an unknown
    outcome. A quarter of a second is enough for a round trip between continents.
    """
    return min(0.25, timeout_s / 10)


def attempt_timeout_s(remaining_s: float, attempt_max_s: float = ATTEMPT_TIMEOUT_S) -> float | None:
    """Return the next attempt's timeout given the time left, or None if no time is left."""
    return min(remaining_s, attempt_max_s) if remaining_s > 0 else None
