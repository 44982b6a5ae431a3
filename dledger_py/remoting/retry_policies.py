"""Computes the delay before a failed message is retried, for brokers, proxies and clients.

A consumer group's retry policy is JSON, which brokers store unchanged:

    {"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[1000,5000,10000]}}
    {"type":"EXPONENTIAL","exponentialRetryPolicy":{"initial":5000,"max":7200000,"multiplier":2}}

The policy applies unless the application chooses a delay. A consumer group without a policy uses
the delay levels, starting at 10 s. These delays match RocketMQ's default policy.

Source: RocketMQ's `CustomizedRetryPolicy.java`, `ExponentialRetryPolicy.java`,
`GroupRetryPolicy.java`.
"""

from bisect import bisect_left
from collections.abc import Mapping
from typing import Any, Final

from attrs import evolve, frozen

DELAY_LEVELS_S: Final = (1, 5, 10, 30, *(60 * n for n in range(1, 11)), 1200, 1800, 3600, 7200)
"""The default delays of the brokers' delay levels 1 to 18."""

SKIPPED_DELAYS: Final = 2
"""As in RocketMQ, the first retry uses the third delay of a list, or the third delay level."""

# RocketMQ's default policy has 18 delays. A policy is limited to 1,024 characters.
DELAYS_MAX: Final = 64
MULTIPLIER_MAX: Final = 1000

DELAY_MS_MAX: Final = 12 * 3_600_000
"""A pop's retry delay is an invisible time, which has this limit.

Java's gRPC push consumer requests the policy's delay itself. It repeats a refused request forever,
and receives nothing more once such messages fill its cache.
"""

EXPONENT_MAX: Final = 32  # As in RocketMQ. Every policy reaches its maximum by this exponent.


class InvalidPolicy(ValueError):
    """Raised when a retry policy is refused."""


@frozen
class CustomizedPolicy:
    """A retry policy with an explicit list of delays. The last delay is repeated."""

    delays_ms: tuple[int, ...]

    @property
    def used_delays_ms(self) -> tuple[int, ...]:
        """The delays from the first retry on."""
        return self.delays_ms[SKIPPED_DELAYS:] or self.delays_ms[-1:]

    def delay_ms(self, retries: int) -> int:
        """Return the delay for a message that has already been retried `retries` times."""
        return self.delays_ms[min(retry_level(retries), len(self.delays_ms)) - 1]

    def limited(self) -> CustomizedPolicy:
        """Return the policy with no delay above `DELAY_MS_MAX`."""
        return CustomizedPolicy(tuple(min(delay_ms, DELAY_MS_MAX) for delay_ms in self.delays_ms))

    def document(self) -> dict[str, Any]:
        """Return the policy as a group's `groupRetryPolicy`."""
        return {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": list(self.delays_ms)}}


@frozen(kw_only=True)
class ExponentialPolicy:
    """A retry policy in which each delay is a multiple of the previous one, up to a maximum."""

    initial_ms: int
    multiplier: int
    longest_ms: int

    def delay_ms(self, retries: int) -> int:
        """Return the delay for a message that has already been retried `retries` times."""
        factor: int = self.multiplier ** min(max(retries, 0), EXPONENT_MAX)
        return min(self.longest_ms, self.initial_ms * factor)

    def limited(self) -> ExponentialPolicy:
        """Return the policy with no delay above `DELAY_MS_MAX`."""
        initial_ms, longest_ms = (
            min(ms, DELAY_MS_MAX) for ms in (self.initial_ms, self.longest_ms)
        )
        return evolve(self, initial_ms=initial_ms, longest_ms=longest_ms)

    def document(self) -> dict[str, Any]:
        """Return the policy as a group's `groupRetryPolicy`."""
        options = {
            "initial": self.initial_ms,
            "max": self.longest_ms,
            "multiplier": self.multiplier,
        }
        return {"type": "EXPONENTIAL", "exponentialRetryPolicy": options}


Policy = CustomizedPolicy | ExponentialPolicy

DEFAULT_POLICY: Final = CustomizedPolicy(tuple(1000 * delay_s for delay_s in DELAY_LEVELS_S))

DEFAULT_EXPONENTIAL: Final = ExponentialPolicy(initial_ms=5_000, multiplier=2, longest_ms=7_200_000)
"""The values for the fields that an exponential policy omits."""


def retry_level(retries: int) -> int:
    """Return the delay level for a message that has already been retried `retries` times."""
    return 1 + SKIPPED_DELAYS + max(retries, 0)  # A producer may have set a negative count.


def delay_level(after_s: float) -> int:
    """Return the lowest level whose delay is at least *after_s*, or 18 (2 h) if there is none."""
    return min(1 + bisect_left(DELAY_LEVELS_S, after_s), len(DELAY_LEVELS_S))


def checked_policy(document: object) -> Policy | None:
    """Return the policy in a group's `groupRetryPolicy`, or None if it names no delays.

    **Raises** InvalidPolicy if the document is not a valid policy.
    """
    policy = _parse_policy(document)
    if policy is not None and policy != policy.limited():
        raise InvalidPolicy(
            f"groupRetryPolicy: a delay can be at most 12 hours ({DELAY_MS_MAX} ms); to keep "
            "retrying for longer, raise retryMaxTimes"
        )
    return policy


def stored_policy(document: object) -> Policy | None:
    """Like `checked_policy`, but shorten a long delay, and return None if the policy is invalid.

    The policy may have been stored by a broker that does not validate policies.
    """
    try:
        policy = _parse_policy(document)
    except InvalidPolicy:
        return None
    return policy and policy.limited()


def _parse_policy(document: object) -> Policy | None:
    if not isinstance(document, Mapping):
        raise InvalidPolicy("groupRetryPolicy must be a JSON object")
    match document.get("type", "CUSTOMIZED"):
        case "CUSTOMIZED":
            options = _parse_object(document, "customizedRetryPolicy")
            return None if options is None else CustomizedPolicy(_parse_delays(options.get("next")))
        case "EXPONENTIAL":
            options = _parse_object(document, "exponentialRetryPolicy")
            return None if options is None else _parse_exponential(options)
        case kind:
            raise InvalidPolicy(
                f"groupRetryPolicy: 'type' must be CUSTOMIZED or EXPONENTIAL, got {kind!r:.40}"
            )


def _parse_object(document: Mapping[str, Any], name: str) -> dict[str, Any] | None:
    value = document.get(name)
    if value is not None and not isinstance(value, dict):
        raise InvalidPolicy(f"groupRetryPolicy: {name!r} must be a JSON object")
    return value


def _parse_delays(delays: Any) -> tuple[int, ...]:
    if not isinstance(delays, list) or not 0 < len(delays) <= DELAYS_MAX:
        raise InvalidPolicy(
            f"groupRetryPolicy: 'next' must be a list of 1 to {DELAYS_MAX} delays in milliseconds"
        )
    return tuple(_parse_delay("next", delay) for delay in delays)


def _parse_exponential(options: dict[str, Any]) -> ExponentialPolicy:
    default = DEFAULT_EXPONENTIAL
    multiplier = options.get("multiplier", default.multiplier)
    if type(multiplier) is not int or not 1 <= multiplier <= MULTIPLIER_MAX:
        raise InvalidPolicy(
            f"groupRetryPolicy: 'multiplier' must be an integer from 1 to {MULTIPLIER_MAX}, got "
            f"{multiplier!r:.40}"
        )
    return ExponentialPolicy(
        initial_ms=_parse_delay("initial", options.get("initial", default.initial_ms)),
        multiplier=multiplier,
        longest_ms=_parse_delay("max", options.get("max", default.longest_ms)),
    )


def _parse_delay(name: str, value: Any) -> int:
    if type(value) is not int or value < 0:
        raise InvalidPolicy(
            f"groupRetryPolicy: {name!r} must be an integer from 0 to {DELAY_MS_MAX}, got "
            f"{value!r:.40}"
        )
    return value
