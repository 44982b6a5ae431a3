"""A dictionary whose tuple keys can be looked up by any one element.

Many tables are keyed by tuples such as (group, topic, queue id). If deleting a topic or a group had
to scan all keys, deleting n of them would take O(n²) time.
"""

from collections.abc import Hashable
from typing import Any


class IndexedDict[KeyT, ValueT](dict[KeyT, ValueT]):
    """A `dict` with secondary indexes, each of which is built on first use and then maintained.

    Reads are as fast as with a plain `dict`.

    Invariant: keys are added and removed only by the methods below.
    """

    def __init__(self) -> None:
        super().__init__()
        self._indexes: dict[int, dict[Hashable, dict[KeyT, None]]] = {}

    def keys_with(self, position: int, part: Hashable) -> list[KeyT]:
        """Return the keys that have `part` at `position`, in insertion order.

        A key that is not a tuple is compared as a whole, regardless of `position`.
        """
        return list(self._index(position).get(part, ()))

    def count_with(self, position: int, part: Hashable) -> int:
        """Return the number of keys that `keys_with` would return."""
        return len(self._index(position).get(part, ()))

    def _index(self, position: int) -> dict[Hashable, dict[KeyT, None]]:
        if position not in self._indexes:
            index = self._indexes[position] = {}
            for key in self:
                index.setdefault(_part(key, position), {})[key] = None
        return self._indexes[position]

    def remove_with(self, position: int, part: Hashable) -> list[KeyT]:
        """Remove and return the keys that `keys_with` would return."""
        keys = self.keys_with(position, part)
        for key in keys:
            del self[key]
        return keys

    def __setitem__(self, key: KeyT, value: ValueT) -> None:
        if self._indexes and key not in self:
            for position, index in self._indexes.items():
                index.setdefault(_part(key, position), {})[key] = None
        super().__setitem__(key, value)

    def __delitem__(self, key: KeyT) -> None:
        super().__delitem__(key)
        for position, index in self._indexes.items():
            part = _part(key, position)
            del index[part][key]
            if not index[part]:
                del index[part]

    def setdefault(self, key: KeyT, default: Any = None) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    def pop(self, key: Any, *default: Any) -> Any:
        if default and key not in self:
            return default[0]
        value = self[key]
        del self[key]
        return value

    def clear(self) -> None:
        super().clear()
        self._indexes.clear()

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy or pickle only the items. The copy builds its own indexes."""
        return type(self), (), None, None, iter(self.items())

    def _unsupported(self, *_arguments: Any, **_keywords: Any) -> Any:
        raise TypeError(
            "IndexedDict does not support this method, because it would bypass the indexes"
        )

    update = popitem = __ior__ = _unsupported


def _part(key: Any, position: int) -> Any:
    return key[position] if isinstance(key, tuple) else key
