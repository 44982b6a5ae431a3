"""Tells which fields of a form the user has edited.

A form may stay open for a long time. It therefore carries the values that it first showed, so that
saving it does not undo what somebody else has changed in its other fields.
"""

from collections.abc import Mapping
from typing import Final

from dledger_py.console.page_request import PageRequest

_MARK: Final = ":"
"""The prefix of a recorded value, without which an empty one would look like a missing field."""


def shown_values(ctx: PageRequest, current: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the hidden fields that record what each field showed when the form was opened."""
    return [
        (f"was.{name}", ctx.text(f"was.{name}", _MARK + value)) for name, value in current.items()
    ]


def is_edited(ctx: PageRequest, name: str, current: str | None = None) -> bool:
    """Check whether the user has changed a field.

    A request without the hidden field is compared with the *current* value, if that is given.
    """
    shown = ctx.text(f"was.{name}", "")
    return ctx.text(name, "") != (shown.removeprefix(_MARK) if shown else current)
