"""The rules that every `ObjectStore` follows."""

from random import Random

import pytest

from dledger_py.archive.object_store import ObjectExists, ObjectNotFound, ObjectStore, StoredObject


def check_contract(store: ObjectStore) -> None:
    """Check an empty store."""
    large = Random(1).randbytes(6 << 20)  # S3 clients use several requests above 5 MiB.
    assert store.list() == []
    store.put("b.chunk", [b"0123", b"", b"456789"])
    store.put("b.chunk", [b"0123456789"])
    for other in (b"012345678", b"9876543210"):
        with pytest.raises(ObjectExists, match="other content"):
            store.put("b.chunk", [other])
    store.put("a", [large[:100], large[100:]])

    assert store.list() == [
        StoredObject(name="a", size_bytes=len(large)),
        StoredObject(name="b.chunk", size_bytes=10),
    ]
    assert store.size("b.chunk") == 10
    assert store.read("a", 0, len(large)) == large
    for start, size in ((0, 10), (3, 4), (3, 0), (8, 100), (10, 1), (50, 1)):
        assert store.read("b.chunk", start, size) == b"0123456789"[start : start + size]

    store.delete("a")
    store.delete("a")
    assert [item.name for item in store.list()] == ["b.chunk"]
    with pytest.raises(ObjectNotFound):
        store.read("a", 0, 1)
    with pytest.raises(ObjectNotFound):
        store.size("a")
    for name in ("", "../a", "a/b", ".a", "a.new"):
        with pytest.raises(ValueError, match="invalid object name"):
            store.put(name, [b"x"])
