"""The names and ports of the broker groups that `group_count` runs on a machine.

See also: `broker.settings.group_count` derives the settings of each group.
"""

from collections.abc import Collection
from string import ascii_lowercase
from typing import Final

GROUP_COUNT_MAX: Final = len(ascii_lowercase)  # Each group has a letter.

GROUP_STEP: Final = 100
"""The port offset between consecutive broker groups, which use 10911, 11011 and so on."""


def numbered_groups(first_name: str, count: int) -> tuple[str, ...]:
    """Return `count` names, such as broker-a and broker-b, or orders and orders-b."""
    stem = first_name.removesuffix("-a")
    return (first_name, *(f"{stem}-{letter}" for letter in ascii_lowercase[1:count]))


def count_to_run(first_name: str, names: Collection[str]) -> int:
    """Return the lowest `group_count` that runs each of these groups that any count can run."""
    numbered = enumerate(numbered_groups(first_name, GROUP_COUNT_MAX), 1)
    return max((count for count, name in numbered if name in names), default=1)


def group_address(first_address: str, number: int) -> str:
    """Return the address in group `number` that corresponds to an address in group 0.

    An empty address stays empty, and port 0 still lets the system choose.
    """
    host, _, port = first_address.rpartition(":")
    if not first_address or not int(port):
        return first_address
    return f"{host}:{int(port) + number * GROUP_STEP}"
