"""A table of named configurations, with a data version.

Invariants: Names are unique. Storing an unchanged configuration has no effect. In particular, it
does not advance the data version, which broker registration uses to detect changes.

See also: `topics` and `groups` define the contents of the tables.
"""

from collections.abc import Iterable, Iterator
from typing import Protocol

from attrs import define, field, frozen


@frozen(kw_only=True)
class DataVersion:
    """A table's change counter, used to detect stale copies.

    The registrar adds RocketMQ's `stateVersion` field.
    """

    counter: int = 0
    timestamp_ms: int = 0

    def next(self, stamped_ms: int) -> DataVersion:
        """Return the version that follows this one."""
        return DataVersion(counter=self.counter + 1, timestamp_ms=stamped_ms)


class Named(Protocol):
    """An item in a table. Two items are equal if all their settings are equal."""

    @property
    def name(self) -> str: ...


@define
class ConfigTable[ConfigT: Named]:
    """A table of configurations, keyed by name."""

    data_version: DataVersion = DataVersion()
    by_name: dict[str, ConfigT] = field(factory=dict)

    def get(self, name: str) -> ConfigT | None:
        """Return the configuration with this name, or None if it does not exist."""
        return self.by_name.get(name)

    def __contains__(self, name: str) -> bool:
        return name in self.by_name

    def __len__(self) -> int:
        return len(self.by_name)

    def __iter__(self) -> Iterator[ConfigT]:
        return iter(self.by_name.values())

    def names(self) -> tuple[str, ...]:
        """Return all names, including the predefined ones."""
        return tuple(self.by_name)

    def sorted(self) -> list[ConfigT]:
        """Return all configurations, sorted by name."""
        return [self.by_name[name] for name in sorted(self.by_name)]

    def put(self, configs: Iterable[ConfigT], stamped_ms: int) -> tuple[str, ...]:
        """Create or replace configurations, and return the names of those that changed.

        The data version advances at most once per call.
        """
        changed_configs = tuple(
            config for config in configs if self.by_name.get(config.name) != config
        )
        if changed_configs:
            self.by_name.update((config.name, config) for config in changed_configs)
            self.data_version = self.data_version.next(stamped_ms)
        return tuple(config.name for config in changed_configs)

    def restore(self, config: ConfigT) -> None:
        """Restore a configuration from a snapshot. The data version is restored separately."""
        self.by_name[config.name] = config

    def drop(self, name: str, stamped_ms: int) -> bool:
        """Remove the configuration with this name. Return False if it did not exist."""
        if self.by_name.pop(name, None) is None:
            return False
        self.data_version = self.data_version.next(stamped_ms)
        return True
