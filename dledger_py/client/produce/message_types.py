"""Validates the `priority` and `lite_topic` arguments of a send, and converts them to
properties.
"""

from collections.abc import Mapping
from typing import Final

from dledger_py.client.messages import not_a_string
from dledger_py.remoting.commands.lite import lite_name_error
from dledger_py.remoting.wire.properties import LITE_TOPIC, PRIORITY

PRIORITY_MAX: Final = 2**31 - 1
"""The largest priority that clients in other languages can read."""


def with_message_type(
    properties: Mapping[str, str] | None,
    priority: int | None,
    lite_topic: str | None,
    **conflicting: object,
) -> dict[str, str]:
    """Return *properties* with the priority or the lite topic added.

    *conflicting* holds the arguments of the send that must be None. A broker would otherwise reject
    the message or silently ignore its priority.

    **Raises** ValueError or TypeError if an argument is invalid.
    """
    if lite_topic is not None:
        argument, added = "lite_topic", {LITE_TOPIC: checked_lite_topic(lite_topic)}
        conflicting["priority"] = priority
    else:
        argument, added = "priority", {PRIORITY: str(_checked_priority(priority))}
    for name, value in conflicting.items():
        if value is not None:
            raise ValueError(f"{argument}= cannot be combined with {name}={value!r}; omit one")
    return {**(properties or {}), **added}


def checked_lite_topic(name: str) -> str:
    """Return *name*, or raise ValueError or TypeError if it is not a valid lite topic name."""
    if not isinstance(name, str):
        raise not_a_string("a lite topic name", name)
    if error := lite_name_error(name):
        raise ValueError(error)
    return name


def _checked_priority(priority: object) -> int:
    if not isinstance(priority, int) or isinstance(priority, bool):
        raise TypeError(f"priority must be an int, not {priority!r:.80}")
    if not 0 <= priority <= PRIORITY_MAX:
        raise ValueError(f"priority must be between 0 and {PRIORITY_MAX}, got {priority}")
    return int(priority)
