"""Checks at start-up that another library still has the internals on which we rely.

See also: docs/decisions/library-internals.md lists the uses.
"""

import logging
from collections.abc import Callable

logger = logging.getLogger(__name__)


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
