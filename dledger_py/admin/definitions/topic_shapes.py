"""Translates plain options, such as `--priority-levels 3`, into queue counts and attributes.

This module does no I/O. `dledger admin updateTopic` and `Admin.update_topic` both use it.
"""

from collections.abc import Callable
from itertools import combinations
from typing import Final

from attrs import frozen

from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE, PRIORITY_LOWEST
from dledger_py.remoting.commands.queue_lists import QUEUES_MAX

_SAME_SETTING: Final = (
    (("fifo", "lite", "priority_levels", MESSAGE_TYPE), "the topic's type"),
    (("queues", "priority_levels", "read_queues"), "the number of queues"),
    (("queues", "priority_levels", "write_queues"), "the number of queues"),
    (("lowest_priority", PRIORITY_LOWEST), "the lowest priority"),
)
"""The options and attributes that exclude each other, and the setting that they all change."""


@frozen(kw_only=True)
class TopicShape:
    """A topic's queue counts and attribute changes in RocketMQ's terms. None keeps a count."""

    read_queues: int | None
    write_queues: int | None
    attributes: str
    """The changes, as `+key=value,-key`."""


def topic_shape(
    *,
    queues: int | None,
    fifo: bool,
    lite: bool,
    priority_levels: int | None,
    lowest_priority: int | None,
    read_queues: int | None,
    write_queues: int | None,
    attributes: str,
    spell: Callable[[str], str] = str,
) -> TopicShape:
    """Combine the plain options with RocketMQ's own. See `Admin.update_topic` for their meaning.

    *spell* returns the name of an argument as the user writes it, for error messages.

    **Raises** ValueError if a number is out of range, or if two options change the same setting.
    """
    counts = {"queues": queues, "priority_levels": priority_levels}
    for name, count in counts.items():
        if count is not None and (type(count) is not int or not 1 <= count <= QUEUES_MAX):
            raise ValueError(
                f"{spell(name)} must be an integer from 1 to {QUEUES_MAX}, got {count!r}"
            )
    options = counts | {
        "fifo": fifo or None,
        "lite": lite or None,
        "lowest_priority": lowest_priority,
        "read_queues": read_queues,
        "write_queues": write_queues,
    }
    keys = (change.partition("=")[0].strip(" +-") for change in attributes.split(","))
    given = {key: f"the attribute {key}" for key in keys if key in (MESSAGE_TYPE, PRIORITY_LOWEST)}
    given |= {name: spell(name) for name, value in options.items() if value is not None}
    for names, setting in _SAME_SETTING:
        for first, second in combinations((given[name] for name in names if name in given), 2):
            raise ValueError(
                f"{first} and {second} cannot be used together, because both set {setting}"
            )
    if lowest_priority is not None and priority_levels is None:
        raise ValueError(f"{spell('lowest_priority')} requires {spell('priority_levels')}")

    message_type = "FIFO" if fifo else "LITE" if lite else "PRIORITY" if priority_levels else None
    values = {MESSAGE_TYPE: message_type, PRIORITY_LOWEST: lowest_priority}
    changes = [f"+{key}={value}" for key, value in values.items() if value is not None]
    count = queues or priority_levels
    return TopicShape(
        read_queues=count or read_queues,
        write_queues=count or write_queues,
        attributes=",".join(filter(None, (*changes, attributes))),
    )
