"""Decides whether a change needs the operator's consent.

Each kind of change has one function that returns its consequences. The admin API passes them to
`require_harmless`, the commands print them and ask, and the console lists them in its preview.

Invariant: Whatever could not be counted is a cost. It is never taken to be nothing.

See also: docs/decisions/confirmations.md.
"""

from collections.abc import Awaitable, Iterable, Sequence
from typing import Protocol

from attrs import frozen

from dledger_py.admin.requests.missing_groups import describe_missing, missing_so_far
from dledger_py.client.errors import Indefinite, ResponseError
from dledger_py.client.errors import NeedsForce as NeedsForce
from dledger_py.remoting.wire.codes import ResponseCode


class Consequence(Protocol):
    """Something that an operator should know about a change. `str` returns complete sentences."""

    @property
    def needs_consent(self) -> bool:
        """Whether the change drops, strands or reorders messages, or may do so."""


@frozen
class Cost:
    """A consequence that always needs consent."""

    text: str

    @property
    def needs_consent(self) -> bool:
        return True

    def __str__(self) -> str:
        return self.text


@frozen
class Note:
    """A consequence that needs no consent."""

    text: str

    @property
    def needs_consent(self) -> bool:
        return False

    def __str__(self) -> str:
        return self.text


def needing_consent[ConsequenceT: Consequence](
    consequences: Iterable[ConsequenceT],
) -> list[ConsequenceT]:
    """Return the consequences that the operator must accept."""
    return [consequence for consequence in consequences if consequence.needs_consent]


def require_harmless(consequences: Iterable[Consequence]) -> None:
    """**Raises** NeedsForce if any of the consequences needs consent."""
    if costs := needing_consent(consequences):
        raise NeedsForce(costs)


async def or_unknown(change: str, count: Awaitable[Sequence[Consequence]]) -> list[Consequence]:
    """Return the consequences of a *change*, and a cost for whatever could not be counted.

    *change* is the subject of a sentence, such as `Deleting topic Orders`. An invalid change and a
    failure to connect are raised, because the change itself would fail in the same way.
    """
    reasons, consequences = list[str](), list[Consequence]()
    try:
        consequences += await count
    except (ResponseError, Indefinite) as error:
        if isinstance(error, ResponseError) and error.code == ResponseCode.INVALID_PARAMETER:
            raise
        reasons.append(str(error.args[0]))
    if missing := missing_so_far():
        reasons.append(describe_missing(missing))
    unknown = f"{change} may affect unfinished work that could not be counted: "
    return [*consequences, *(Cost(f"{unknown}{reason.rstrip('.')}.") for reason in reasons)]
