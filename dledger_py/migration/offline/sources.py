"""Chooses the store to import from the stores of one broker group's members.

The log with the highest last term, and then the latest end, contains every acknowledged message if
a majority of the members is compared. If several logs end at the same place, the one that starts
first is used. Definitions and consumer offsets are not part of the log, and followers copy them
every few seconds. They are therefore taken from the complete member whose offsets are newest.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from attrs import evolve, frozen

from dledger_py import native
from dledger_py.migration.errors import MigrationRefused
from dledger_py.migration.metadata import Metadata
from dledger_py.migration.metadata.notes import NO_USERS_NOTE
from dledger_py.migration.metadata.queue_counts import queue_counts
from dledger_py.migration.offline.commit_log import PLAIN, CommitLogReader, DamagedLog, Span
from dledger_py.migration.offline.store_files import Store

USUAL_DLEDGER_MEMBERS: Final = 3
"""The size of a DLedger group if no `broker.conf` states it. The store does not record it."""

COMPARED_BYTES: Final = 128
"""How much of two logs is compared. This includes a record's times and the CRC of its body."""

_EPOCH: Final = re.compile(rb"^(\d+)-\d+\s*$", re.MULTILINE)


@frozen(kw_only=True)
class Source:
    """The commit log and the metadata to import."""

    store: Store
    metadata: Metadata
    metadata_directory: Path
    """The store that provides the metadata and the progress of delayed messages."""
    reason: str | None = None
    """Why this store was chosen, if there were several."""


@frozen(kw_only=True)
class _Extent:
    store: Store
    term: int
    """The last DLedger term or controller epoch, or `PLAIN` if there is neither."""
    end_position: int

    @property
    def start_position(self) -> int:
        return self.store.files[0].start if self.store.files else 0

    def __str__(self) -> str:
        term = "" if self.term == PLAIN else f" in term {self.term}"
        return f"{self.store.directory} ends at position {self.end_position}{term}"


def choose_source(
    stores: Sequence[Store], read_metadata: Callable[[Path], Metadata], *, accept_data_loss: bool
) -> Source:
    """Choose the most complete store.

    **Blocks** while it reads the last commit log file of each store.

    **Raises** MigrationRefused if the stores belong to different groups or cannot be read.
    """
    if len(stores) == 1:
        directory = stores[0].directory
        return Source(
            store=stores[0], metadata=read_metadata(directory), metadata_directory=directory
        )
    extents = [_extent(store, accept_data_loss) for store in stores]
    best = max(extents, key=lambda one: (one.term, one.end_position, -one.start_position))
    for extent in extents:
        _check_same_group(best, extent)
    everyone = {store.directory: read_metadata(store.directory) for store in stores}
    complete = {
        extent.store.directory: everyone[extent.store.directory]
        for extent in extents
        if (extent.term, extent.end_position) == (best.term, best.end_position)
    }
    shared_keys = set.intersection(*(set(metadata.offsets) for metadata in complete.values()))

    def progress(directory: Path) -> tuple[int, int]:
        offsets = complete[directory].offsets
        return sum(offsets[key] for key in shared_keys), len(offsets)

    newest = max(complete, key=progress)
    metadata = _merge(newest, everyone)
    reason = (
        f"This store was chosen because no log is more complete: {'; '.join(map(str, extents))}. "
        f"The newest consumer offsets are those of {newest}."
    )
    first = stores[0].directory
    if first in complete and progress(first)[0] < progress(newest)[0]:
        note = (
            f"The consumer offsets are taken from {newest}, because they are ahead of those in "
            f"{first}. If {first} was the master or leader and its offsets had been reset to "
            "earlier messages, import only that store."
        )
        metadata = evolve(metadata, notes=(*metadata.notes, note))
    return Source(store=best.store, metadata=metadata, metadata_directory=newest, reason=reason)


def _merge(newest: Path, everyone: Mapping[Path, Metadata]) -> Metadata:
    """Add what only other members know to the metadata of the store `newest`.

    A topic that has consume queues but no definition is new, and has not been copied from the
    leader yet. One that has neither was deleted, even if another member still lists it. Users and
    request modes may exist only on the member that received the request.
    """
    metadata, others = everyone[newest], everyone.values()
    topics = {name: topic for other in others for name, topic in other.topics.items()}
    unknown = topics.keys() - metadata.topics.keys()
    added = (
        {name: topics[name] for name in unknown & queue_counts(newest).keys()} if unknown else {}
    )
    users = {user.name: user for one in (*others, metadata) for user in one.users}
    notes = dict.fromkeys(note for one in (metadata, *others) for note in one.notes)
    return evolve(
        metadata,
        topics={**metadata.topics, **added},
        users=tuple(users.values()),
        request_modes={
            key: mode for one in (*others, metadata) for key, mode in one.request_modes.items()
        },
        notes=tuple(note for note in notes if not (users and note == NO_USERS_NOTE)),
    )


def majority_note(given: int, members: int | None) -> str | None:
    """Describe the risk if the given stores are not a majority of their DLedger group."""
    size = members or max(USUAL_DLEDGER_MEMBERS, given)
    if given > size // 2:
        return None
    group = f"the group's {size} members" if members else f"a group of {size} members"
    return (
        f"The stores of {given} of {group} are not a majority, so acknowledged messages may be "
        "missing. Specify the stores of the other members too, or the old broker.conf if the group "
        "was smaller."
    )


def _extent(store: Store, accept_data_loss: bool) -> _Extent:
    """Find the end of a log by reading its last file that contains a record."""
    reader = CommitLogReader(())
    for first in reversed(range(len(store.files))):
        reader = CommitLogReader(store.files[first:])
        try:
            for _record in reader.records(_skip_run if native.compiled else None):
                pass
        except DamagedLog:
            if not accept_data_loss:
                raise
        if reader.stored_ms:
            break
    term = reader.term
    epochs = store.directory / "epochFileCheckpoint"
    if term == PLAIN and epochs.is_file():
        term = max(map(int, _EPOCH.findall(epochs.read_bytes())), default=PLAIN)
    return _Extent(store=store, term=term, end_position=reader.end.position)


def _skip_run(span: Span) -> tuple[int, int, int]:
    assert native.compiled is not None
    return native.compiled.survey_apache_records(span, None, ())


def _check_same_group(best: _Extent, other: _Extent) -> None:
    """Compare the oldest record that both logs contain."""
    position = max(best.start_position, other.start_position)
    if position + COMPARED_BYTES > min(best.end_position, other.end_position):
        return
    heads = [_read_at(extent.store, position) for extent in (best, other)]
    if all(map(any, heads)) and heads[0] != heads[1]:
        raise MigrationRefused(
            f"{best.store.directory} and {other.store.directory} have different records at "
            f"position {position}, so they are not members of one broker group; import each "
            "broker group separately"
        )


def _read_at(store: Store, position: int) -> bytes:
    for file in store.files:
        if file.start <= position < file.end:
            with file.path.open("rb") as opened:
                opened.seek(position - file.start)
                return opened.read(COMPARED_BYTES)
    return b""
