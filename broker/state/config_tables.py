"""A table of named settings, and its data version.

Invariants: a name is a key. A setting that is put again unchanged changes nothing, not even the
data version, because registrations compare that.

See also: what the tables hold (`topics`, `groups`).
"""

from collections.abc import Iterable, Iterator
from typing import Generic, Protocol, TypeVar

from attrs import define, field, frozen


@frozen(kw_only=True)
class DataVersion:
    """Counts the changes of a table, so that a reader of a copy sees whether it is current.

    The registrar adds RocketMQ's `stateVersion`.
    """

    counter: int = 0
    timestamp_ms: int = 0

    def next(self, stamped_ms: int) -> "DataVersion":
        """The version after one more change."""
        return DataVersion(counter=self.counter + 1, timestamp_ms=stamped_ms)


class Named(Protocol):
    """An item of a table; compared by all of its settings."""

    @property
    def name(self) -> str: ...


ConfigT = TypeVar("ConfigT", bound=Named)


@define
class ConfigTable(Generic[ConfigT]):
    """Settings by name."""

    data_version: DataVersion = DataVersion()
    by_name: dict[str, ConfigT] = field(factory=dict)

    def get(self, name: str) -> ConfigT | None:
        """The settings of this name, or None if there is no such name."""
        return self.by_name.get(name)

    def __contains__(self, name: str) -> bool:
        return name in self.by_name

    def __len__(self) -> int:
        return len(self.by_name)

    def __iter__(self) -> Iterator[ConfigT]:
        return iter(self.by_name.values())

    def names(self) -> tuple[str, ...]:
        """All names, the predefined ones too."""
        return tuple(self.by_name)

    def sorted(self) -> list[ConfigT]:
        """All settings, by name."""
        return [self.by_name[name] for name in sorted(self.by_name)]

    def put(self, configs: Iterable[ConfigT], stamped_ms: int) -> tuple[str, ...]:
        """Create or replace settings; returns the names that changed.

        All of them together are one change of the data version.
        """
        changed = tuple(c for c in configs if self.by_name.get(c.name) != c)
        if changed:
            self.by_name.update((config.name, config) for config in changed)
            self.data_version = self.data_version.next(stamped_ms)
        return tuple(config.name for config in changed)

    def restore(self, config: ConfigT) -> None:
        """Restore settings from a snapshot, which has the data version, too."""
        self.by_name[config.name] = config

    def drop(self, name: str, stamped_ms: int) -> bool:
        """Remove a name; False if it did not exist."""
        if self.by_name.pop(name, None) is None:
            return False
        self.data_version = self.data_version.next(stamped_ms)
        return True
