"""Retry policies, which set the delay before a failed message is retried.

An operator sets the policy as JSON, and the broker stores the JSON unchanged:

    {"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[1000,5000,10000]}}
    {"type":"EXPONENTIAL","exponentialRetryPolicy":{"initial":5000,"max":7200000,"multiplier":2}}

The policy applies whenever a consumer lets the broker choose the delay. (In RocketMQ, only pops and
proxies use it.) A consumer group without a policy uses the delay levels, starting at 10 s. These
delays match RocketMQ's default policy.

Source: RocketMQ's `CustomizedRetryPolicy.java`, `ExponentialRetryPolicy.java`,
`GroupRetryPolicy.java`.
"""

from functools import lru_cache
from typing import Any, Final

import msgspec
from attrs import frozen

from dledger_py.broker.errors import InvalidParameter

# RocketMQ's default policy has 18 delays. A policy is limited to 1,024 characters.
DELAYS_MAX: Final = 64
PAUSE_MS_MAX: Final = 40 * 86_400_000  # RocketMQ's longest timer delay is three days.
MULTIPLIER_MAX: Final = 1000

FIRST_DELAY_INDEX: Final = 2
"""The index of the delay for the first retry. Delay levels 1 and 2 are not used for retries."""

EXPONENT_MAX: Final = 32  # As in RocketMQ. Every policy reaches its maximum by this exponent.

DEFAULT_INITIAL_DELAY_MS: Final = 5_000
DEFAULT_MULTIPLIER: Final = 2
DEFAULT_MAX_DELAY_MS: Final = 7_200_000


@frozen
class CustomizedPolicy:
    """A retry policy with an explicit list of delays. The last delay is repeated."""

    pauses_ms: tuple[int, ...]

    def pause_ms(self, retries: int) -> int:
        """Return the delay for a message that has already been retried `retries` times."""
        return self.pauses_ms[min(max(retries, 0) + FIRST_DELAY_INDEX, len(self.pauses_ms) - 1)]


@frozen
class ExponentialPolicy:
    """A retry policy in which each delay is a multiple of the previous one, up to a maximum."""

    initial_ms: int
    multiplier: int
    longest_ms: int

    def pause_ms(self, retries: int) -> int:
        """Return the delay for a message that has already been retried `retries` times."""
        factor: int = self.multiplier ** min(max(retries, 0), EXPONENT_MAX)
        return min(self.longest_ms, self.initial_ms * factor)


Policy = CustomizedPolicy | ExponentialPolicy


@lru_cache(maxsize=256)  # Every retry needs the policy, and many groups share the same one.
def policy_of(text: str) -> Policy | None:
    """Parse a consumer group's retry policy. Return None if the group uses the delay levels.

    **Raises** `InvalidParameter` if the text is not a valid policy.
    """
    try:
        document = msgspec.json.decode(text)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidParameter(f"groupRetryPolicy is not valid JSON: {error}") from error
    if not isinstance(document, dict):
        raise InvalidParameter("groupRetryPolicy must be a JSON object")
    match document.get("type", "CUSTOMIZED"):
        case "CUSTOMIZED":
            options = _parse_object(document, "customizedRetryPolicy")
            return None if options is None else CustomizedPolicy(_parse_delays(options.get("next")))
        case "EXPONENTIAL":
            options = _parse_object(document, "exponentialRetryPolicy")
            return None if options is None else _parse_exponential(options)
        case kind:
            raise InvalidParameter(
                f"groupRetryPolicy: 'type' must be CUSTOMIZED or EXPONENTIAL, got {kind!r:.40}"
            )


def stored_policy_of(text: str) -> Policy | None:
    """Parse a stored policy like `policy_of`, but return None if it is invalid.

    The policy may have been stored by a release that did not validate policies.
    """
    try:
        return policy_of(text)
    except InvalidParameter:
        return None


def _parse_object(document: dict[str, Any], name: str) -> dict[str, Any] | None:
    value = document.get(name)
    if value is not None and not isinstance(value, dict):
        raise InvalidParameter(f"groupRetryPolicy: {name!r} must be a JSON object")
    return value


def _parse_delays(delays: Any) -> tuple[int, ...]:
    if not isinstance(delays, list) or not 0 < len(delays) <= DELAYS_MAX:
        raise InvalidParameter(
            f"groupRetryPolicy: 'next' must be a list of 1 to {DELAYS_MAX} delays in milliseconds"
        )
    return tuple(_parse_integer("next", delay, 0, PAUSE_MS_MAX) for delay in delays)


def _parse_exponential(options: dict[str, Any]) -> ExponentialPolicy:
    return ExponentialPolicy(
        initial_ms=_parse_integer(
            "initial", options.get("initial", DEFAULT_INITIAL_DELAY_MS), 0, PAUSE_MS_MAX
        ),
        multiplier=_parse_integer(
            "multiplier", options.get("multiplier", DEFAULT_MULTIPLIER), 1, MULTIPLIER_MAX
        ),
        longest_ms=_parse_integer("max", options.get("max", DEFAULT_MAX_DELAY_MS), 0, PAUSE_MS_MAX),
    )


def _parse_integer(name: str, value: Any, minimum: int, maximum: int) -> int:
    if type(value) is not int or not minimum <= value <= maximum:
        raise InvalidParameter(
            f"groupRetryPolicy: {name!r} must be an integer from {minimum} to {maximum}, got "
            f"{value!r:.40}"
        )
    return value
