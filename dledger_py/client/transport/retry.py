"""When to try again, and how long to wait first. Pure: the caller supplies randomness and time.

Invariants:

* A result code says whether the request was carried out. `GIVE_UP` and `TRY_AGAIN` mean that it was
  not, `DONE` that it was. `UNCERTAIN` means that it may have been; another attempt is safe only
  because every attempt of a send carries the same unique id.
* One deadline covers all attempts of a call; their number has no limit. So a call outlasts an
  election if its deadline does.
* Pauses start at 20 ms and double up to 200 ms: an election takes a few hundred milliseconds, and
  longer pauses would prolong the outage. Each pause is random within its upper half, so that a
  thousand waiting senders do not return at the same moment.

The codes are RocketMQ's. Java 5 tries again after 1, 2, 14, 16, 17, 204, 205 and 1500, and so does
this table, except that after 16 (no permission) only another *broker group* is tried.
"""

from bisect import bisect_left
from enum import Enum

from attrs import frozen

from dledger_py.client.errors import ClientError, ConnectionLost, Unreachable

FIRST_PAUSE_S = 0.02
LONGEST_PAUSE_S = 0.2

ATTEMPT_TIMEOUT_S = 2.0
"""The longest time of one attempt. If a leader hangs, the others have elected another one by then.
Java and Go give an attempt 3 s, which is the whole time of their calls."""

CALL_TIMEOUT_S = 10.0
"""The default deadline of a call: as long as several elections."""

UNKNOWN_TOPIC_PATIENCE_S = 3.0
"""How long an unknown topic is asked for again. A name server that has just started knows no topic
until the brokers register; a misspelt topic should not take the whole deadline."""


class RetryDecision(Enum):
    """What an answer means for its call."""

    DONE = "it happened"
    TRY_AGAIN = "it did not happen; another attempt may succeed"
    TRY_ELSEWHERE = "it did not happen; only another broker group may accept it"
    UNCERTAIN = "it may have happened; another attempt may tell"
    GIVE_UP = "it did not happen and never will"


_SEND_VERDICTS = {
    0: RetryDecision.DONE,
    10: RetryDecision.DONE,  # stored, but the disk did not confirm in time
    11: RetryDecision.DONE,  # stored, but no replica was there
    12: RetryDecision.DONE,  # stored, but the replicas did not confirm in time
    1: RetryDecision.UNCERTAIN,  # a handler failed, possibly after storing the message
    2: RetryDecision.TRY_AGAIN,  # busy
    14: RetryDecision.TRY_AGAIN,  # no leader now
    16: RetryDecision.TRY_ELSEWHERE,
    17: RetryDecision.TRY_AGAIN,  # the route was stale, or the topic is just being created
    204: RetryDecision.TRY_AGAIN,
    205: RetryDecision.TRY_AGAIN,
    215: RetryDecision.TRY_AGAIN,  # flow control
    1500: RetryDecision.TRY_AGAIN,  # the server is shutting down
}


def judge_send(code: int) -> RetryDecision:
    """What result *code* means for a send."""
    return _SEND_VERDICTS.get(code, RetryDecision.GIVE_UP)


_MEMBER_FAILED = frozenset({1, 14})


def member_failed(code: int) -> bool:
    """Whether *code* means that another member of the group may succeed: this one has just lost its
    leadership, or knows no leader."""
    return code in _MEMBER_FAILED


_READ_TRY_AGAIN = frozenset({1, 2, 14, 17, 24, 25, 215, 1500})


def judge_read(code: int) -> RetryDecision:
    """What result *code* means for a request that may be repeated safely."""
    if code == 0:
        return RetryDecision.DONE
    return RetryDecision.TRY_AGAIN if code in _READ_TRY_AGAIN else RetryDecision.GIVE_UP


@frozen
class BackOff:
    """Pauses that double from `first_s` to `longest_s`, each random within its upper half."""

    first_s: float = FIRST_PAUSE_S
    longest_s: float = LONGEST_PAUSE_S

    def pause_s(self, failures: int, roll: float) -> float:
        """The pause after so many *failures* (from 1); *roll* is random in [0, 1)."""
        assert failures >= 1, failures
        assert 0 <= roll < 1, roll
        doublings = min(failures - 1, 30)
        whole: float = min(self.longest_s, self.first_s * 2**doublings)
        return whole * (0.5 + roll / 2)


SEND_BACK_OFF = BackOff()

REDELIVERY_BACK_OFF = BackOff(first_s=1.0, longest_s=60.0)
"""Pauses before a message whose handler failed is delivered again."""

CONSUME_BACK_OFF = BackOff(first_s=0.1, longest_s=3.0)
"""Pauses of a consumer's own loops after a failure; Java and Go always wait 3 s."""

QUICK_RECONNECTS = 50
"""After a connection has failed, a consumer's pauses do not grow for this many attempts, which take
about four seconds. A load balancer needs a few health checks to find the next leader, and pauses
that doubled meanwhile could make the outage twice as long."""


def consumer_pause_s(error: ClientError, failures: int, roll: float) -> float:
    """The pause of a consumer's loop after *error*, the last of so many *failures* in a row."""
    if isinstance(error, Unreachable | ConnectionLost):
        failures = max(1, failures - QUICK_RECONNECTS)
    return CONSUME_BACK_OFF.pause_s(failures, roll)


DELAY_LEVELS_S = (1, 5, 10, 30, *(60 * n for n in range(1, 11)), 1200, 1800, 3600, 7200)
"""The delays of brokers' levels 1 to 18, unless their settings change them."""


def delay_level(after_s: float) -> int:
    """The shortest level that is not below *after_s*; 18 (2 h) for longer spans."""
    return min(1 + bisect_left(DELAY_LEVELS_S, after_s), len(DELAY_LEVELS_S))


def attempt_timeout_s(left_s: float, attempt_max_s: float = ATTEMPT_TIMEOUT_S) -> float | None:
    """The longest time of the next attempt, with *left_s* until the deadline; None when it has
    passed."""
    return min(left_s, attempt_max_s) if left_s > 0 else None
