"""The name server's configuration entries, which are stored by namespace and key.

Brokers and tools use the namespace ORDER_TOPIC_CONFIG, in which the key is a topic and the value
looks like `broker-a:4;broker-b:4`. Other namespaces have no special meaning. Entries are serialised
in the format of RocketMQ's `kvConfig.json`. This module does no I/O.

Source: RocketMQ `namesrv/kvconfig/KVConfigManager.java`.
"""

import json

from attrs import define, field

from dledger_py.readers.json_text import parse_json

ORDER_TOPIC_CONFIG = "ORDER_TOPIC_CONFIG"

ENTRIES_MAX = 10_000
"""The maximum number of entries across all namespaces. Each ordered topic needs one."""

ENTRY_MAX_BYTES = 64 * 1024
"""The maximum combined size of an entry's namespace, key and value.

A larger entry is almost certainly a mistake.
"""


class EntryRefused(Exception):
    """Raised when the table is full or the entry is too large. Nothing has been changed."""


@define
class KvTable:
    """The table of configuration entries."""

    _namespaces: dict[str, dict[str, str]] = field(factory=dict)

    def put(self, namespace: str, key: str, value: str) -> None:
        if len(namespace) + len(key) + len(value) > ENTRY_MAX_BYTES:
            raise EntryRefused(
                f"the configuration entry is too large (the limit is {ENTRY_MAX_BYTES} bytes)"
            )
        key_exists = key in self._namespaces.get(namespace, ())
        if not key_exists and self.size >= ENTRIES_MAX:
            raise EntryRefused(f"too many configuration entries (the limit is {ENTRIES_MAX})")
        self._namespaces.setdefault(namespace, {})[key] = value

    def get(self, namespace: str, key: str) -> str | None:
        return self._namespaces.get(namespace, {}).get(key)

    def delete(self, namespace: str, key: str) -> None:
        entries = self._namespaces.get(namespace, {})
        entries.pop(key, None)
        if not entries:
            self._namespaces.pop(namespace, None)

    def namespace(self, namespace: str) -> dict[str, str] | None:
        """Return all entries in a namespace, or None if it has none."""
        entries = self._namespaces.get(namespace)
        return None if entries is None else dict(entries)

    def copy(self) -> KvTable:
        return KvTable({name: dict(entries) for name, entries in self._namespaces.items()})

    @property
    def size(self) -> int:
        return sum(len(entries) for entries in self._namespaces.values())

    def to_text(self) -> str:
        return json.dumps({"configTable": self._namespaces}, sort_keys=True, separators=(",", ":"))

    @classmethod
    def from_text(cls, text: str) -> KvTable:
        """Parse the contents of `kvConfig.json`. **Raises** ValueError if they are invalid."""
        document = parse_json(text)
        table = document.get("configTable") if isinstance(document, dict) else None
        if not isinstance(table, dict):
            raise ValueError("expected a JSON object with the key configTable")
        kv = cls()
        for namespace, entries in table.items():
            if not isinstance(entries, dict):
                raise ValueError(f"namespace {namespace!r} is not a JSON object")
            for key, value in entries.items():
                kv.put(namespace, key, str(value))
        return kv
