"""Checks at start-up that another library has a supported version, and the internals that we use.

See also: docs/decisions/library-internals.md lists the uses.
"""

import logging
import re
from collections.abc import Callable
from typing import Final, NamedTuple

logger = logging.getLogger(__name__)


class UnsupportedVersion(RuntimeError):
    """A fatal error: the installed version of an optional library would not work correctly."""


class Supported(NamedTuple):
    """The versions of a library that one of this package's extras accepts."""

    extra: str
    minimum: str
    below: str | None = None

    def __str__(self) -> str:
        return f">={self.minimum}" + (f",<{self.below}" if self.below else "")

    def includes(self, version: str) -> bool:
        """Check a version. A pre-release counts as the release that it precedes."""
        is_too_new = self.below is not None and _release(version) >= _release(self.below)
        return _release(version) >= _release(self.minimum) and not is_too_new


SUPPORTED: Final = {
    "asgiref": Supported("django", "3.12", below="4"),
    "billiard": Supported("celery", "4.2.4", below="4.4"),
    "celery": Supported("celery", "5.5", below="5.8"),
    "django": Supported("django", "5.2"),
    "kombu": Supported("celery", "5.5.2", below="5.8"),
    "obstore": Supported("s3", "0.11.1"),
    "pytest": Supported("test", "8.4"),
    "sqlalchemy": Supported("sqlalchemy", "2.0.41", below="3"),
}
"""An installer enforces these only if it is given the extra. A test compares them with its list."""


def require_supported(library: str, version: str) -> None:
    """Check the installed *version* of an optional library. **Raises** `UnsupportedVersion`."""
    supported = SUPPORTED[library]
    if not supported.includes(version):
        raise UnsupportedVersion(
            f"{library} {version} is installed, but dledger-py needs {library}{supported}; add "
            f"dledger-py[{supported.extra}] to the application's dependencies, or run "
            f"pip install '{library}{supported}'"
        )


def _release(version: str) -> list[int]:
    """Return the leading numbers of a version, such as [5, 8, 0] for 5.8.0rc1."""
    numbers = re.split(r"[^0-9.]", version)[0]
    return [int(number) for number in numbers.split(".") if number]


def check_internals(library: str, probe: Callable[[], object], *, otherwise: str) -> bool:
    """Call *probe*, and return whether the internals of *library* are as it expects.

    The probe reports a change by failing to look something up, or to call it. The warning then
    contains *otherwise*, which says what the user will notice.
    """
    try:
        probe()
    except (AttributeError, ImportError, LookupError, TypeError) as error:
        logger.warning(
            "the installed version of %s has changed internally (%s), so %s. Install a version that"
            " dledger-py supports, and report this warning if `pip check` finds no conflict",
            library,
            error,
            otherwise,
        )
        return False
    return True
