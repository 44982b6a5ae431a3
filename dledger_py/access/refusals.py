"""Counts rejected requests per minute, to limit brute-force attempts and log volume."""

from collections import Counter
from collections.abc import Callable
from typing import Final

import structlog
from attrs import define, field

log = structlog.get_logger()

FAILURES_MAX: Final = 60
"""The maximum number of invalid signatures per minute for each user and address pair."""

UNGUESSABLE_BYTES_MIN: Final = 32
"""A secret of this length, such as every generated one, is accepted despite invalid signatures."""

SOURCES_MAX: Final = 10_000  # Further addresses share one counter per user.
LOG_LINES_MAX: Final = 100  # per minute
LOGGED_KEY_CHARS_MAX: Final = 128  # Longer access keys are truncated in the log.
_MINUTE_NS: Final = 60 * 10**9


@define(eq=False)
class Refusals:
    """The requests that one server has rejected in the current minute."""

    _monotonic_ns: Callable[[], int]
    _until_ns: int = 0
    _failures: Counter[tuple[str, str]] = field(factory=Counter)
    _logged_refusals: set[tuple[str, str, str]] = field(factory=set)

    def count_failure(self, user: str, source: str) -> None:
        self._failures[self._key(user, source)] += 1

    def is_locked(self, user: str, source: str, secret: bytes) -> bool:
        """Check whether a correct *secret* must be rejected, because it may have been guessed."""
        is_guessable = len(secret) < UNGUESSABLE_BYTES_MIN
        return is_guessable and self._failures[self._key(user, source)] >= FAILURES_MAX

    def log(self, *, user: str, source: str, code: int | str, reason: str, enforced: bool) -> None:
        """Log a rejection, unless an identical one was logged in the current minute."""
        self._expire()
        user = user[:LOGGED_KEY_CHARS_MAX]
        if (
            len(self._logged_refusals) >= LOG_LINES_MAX
            or (user, source, reason) in self._logged_refusals
        ):
            return
        self._logged_refusals.add((user, source, reason))
        log_fields = {
            "user": user if user.isprintable() else repr(user),
            "source": source,
            "code": code,
        }
        if enforced:
            log.warning("access.refused", reason=reason, **log_fields)
        else:
            log.warning("access.would_refuse", reason=reason, **log_fields)

    def _key(self, user: str, source: str) -> tuple[str, str]:
        self._expire()
        is_counted = len(self._failures) < SOURCES_MAX or (user, source) in self._failures
        return user, source if is_counted else ""

    def _expire(self) -> None:
        now_ns = self._monotonic_ns()
        if now_ns >= self._until_ns:
            self._until_ns = now_ns + _MINUTE_NS
            self._failures.clear()
            self._logged_refusals.clear()
