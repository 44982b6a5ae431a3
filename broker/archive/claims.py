"""Keeps the group's claim in the bucket up to date, and finds the unneeded objects.

Copying, restoring or rescuing a broker group creates another *incarnation* of it, which shares the
bucket and the older objects with the original. They cannot talk to each other, so each of them
keeps a claim in the bucket.

Invariants:
- A leader uploads chunks only after it has written a claim that covers its writer. The newest claim
  of an incarnation therefore covers all its recorded objects, however old the claim is.
- An object is garbage only if its writer is in `state.writers`, it has been unused for
  `archive.keep_unused_s`, and no claim of another incarnation covers it.
- A claim never changes or expires. A leader deletes only its own incarnation's claims, and only
  after a listing has shown their replacement.
- The claims of a site that a promotion has superseded stay until that site has rejoined.

See also: `claim_format`, `garbage`, and docs/decisions/shared-bucket.md for the reasons.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

import structlog
import trio
from attrs import define, evolve, field, frozen

from dledger_py.archive.bucket_note import BucketNote, read_note, write_note
from dledger_py.archive.object_store import ObjectStore, read_parts
from dledger_py.broker.archive.bucket import object_name, parse_object_name, writer_of
from dledger_py.broker.archive.claim_format import (
    Claim,
    claim_name,
    decode_claim,
    encode_claim,
    parse_claim_name,
)
from dledger_py.broker.archive.errors import StoreFailed
from dledger_py.broker.state.archive import Archive, Chunk
from dledger_py.broker.state.commands.writers import RecordWriters
from dledger_py.ledger.errors import LedgerError
from dledger_py.ledger.machine import RoleView
from dledger_py.storage.directory_id import DIRECTORY_ID_NAME
from dledger_py.terms import epoch_of

if TYPE_CHECKING:
    from dledger_py.broker.context import BrokerContext

log = structlog.get_logger()

WRITER_BITS: Final = 62

WRITER_MEMORY_MS: Final = 86_400_000
"""How long a writer without objects stays in the table, because an upload can arrive late."""

WRITTEN_NAME: Final = "claims"
"""The file with the number and the term of each claim that this member has written in a group with
two sites. A promotion may lose the entries that recorded them.
"""

OLD_WRITERS_NAME: Final = "writers"
"""The file in which release 0.8 lists the member's writer, and then those of the other members."""


@frozen(kw_only=True)
class Survey:
    """What one listing of the bucket shows."""

    missing: Sequence[Chunk]
    """The recorded chunks whose object is not listed with the right size."""
    garbage: Sequence[str] = ()
    """The objects, and the claims of earlier epochs, that only the other site may still need."""
    old_claims: Sequence[str] = ()


@frozen(kw_only=True)
class _Listing:
    """The objects in the bucket, compared with the table of chunks from before the listing."""

    needed: frozenset[str]
    missing: Sequence[Chunk]
    dropped: Mapping[str, int]
    """The writer of each object whose chunk this group can never record."""
    writers: frozenset[int]
    claims: Mapping[int, Claim | None]
    """The claims by number. A damaged one is None."""


@define(eq=False)
class Claims:
    """One member's part in claiming. The methods **raise** OSError and StoreFailed."""

    _broker: BrokerContext
    _term: int = field(default=0, init=False)
    _writer: int = field(default=0, init=False)
    """The writer of `_term`, which a claim in the bucket covers."""
    _newest: int = field(default=0, init=False)
    """The number of the claim that this process wrote last."""
    _known: Mapping[int, Claim | None] = field(factory=dict, init=False)
    _reported: Collection[int] = field(default=(), init=False)
    _first_term: int = field(default=0, init=False)
    """The term of the first leader that this process has known."""
    _has_known_leader: trio.Event = field(factory=trio.Event, init=False)
    _released_epoch: int = field(default=0, init=False)
    _note: BucketNote | None = field(default=None, init=False)
    _note_lock: trio.Lock = field(factory=trio.Lock, init=False)
    _lock: trio.Lock = field(factory=trio.Lock, init=False)

    def role_changed(self, view: RoleView) -> None:
        if view.leader is not None:
            self._first_term = self._first_term or view.term
            self._has_known_leader.set()

    async def writer(self) -> int:
        """Return the writer for the leader's uploads."""
        if self._term != self._broker.ledger.view.term:
            await self.renew()
        return self._writer

    async def renew(self) -> Survey:
        """List the bucket on the leader, and write a new claim if the last one is outdated."""
        broker, archive = self._broker, self._broker.archive
        note = await self.load_note()
        async with self._lock:
            term, table = broker.ledger.view.term, broker.state.archive
            self._check_leads(term)
            table = Archive(highest_id=table.highest_id, chunks=dict(table.chunks))
            listing = await archive.run_read(_list, archive.bucket, table, self._known)
            self._known = listing.claims
            self._check_leads(term)  # Otherwise the listing may include a later leader's claim.
            own = self._own_claims(listing, note.inherited_term)
            self._report_others(listing, own)
            unused, garbage = await broker.run_in_thread(
                _find_unused,
                listing,
                own,
                set(broker.state.writers.by_number),
                broker.now_ms(),
                broker.settings.limit("archive.keep_unused_s") * 1000,
            )
            newest = listing.claims.get(self._newest) if self._term == term else None
            old_claims = []
            for number in sorted(own - {self._newest}) if newest else ():
                row = broker.state.writers.by_number.get(number)
                if row is not None and epoch_of(row.term) < epoch_of(term):
                    garbage.append(claim_name(number))
                else:
                    old_claims.append(claim_name(number))
            if newest is None or (newest.needed, newest.unused) != (listing.needed, unused):
                await self._write(term, listing, unused, own)
            return Survey(missing=listing.missing, garbage=garbage, old_claims=old_claims)

    async def release_superseded(self) -> None:
        """Delete the claims that this member wrote before a promotion that its log now contains."""
        archive, note = self._broker.archive, self._note
        epoch = epoch_of(self._broker.ledger.parts.applier.applied_term)
        if note is not None and epoch > self._released_epoch:
            for number, term in (await archive.run_on_disk(self._read_written)).items():
                if term > note.inherited_term and epoch_of(term) < epoch:
                    await archive.run_read(archive.bucket.delete, claim_name(number))
            self._released_epoch = epoch

    def _read_written(self) -> dict[int, int]:
        lines = self._broker.archive.folder.read_lines(WRITTEN_NAME)
        with suppress(ValueError):  # A damaged file only leaves claims behind.
            return {int(number, 16): int(term) for number, term in map(str.split, lines)}
        return {}

    def _add_written(self, number: int, term: int, existing: Collection[int]) -> None:
        rows = [
            *(row for row in self._read_written().items() if row[0] in existing),
            (number, term),
        ]
        lines = [f"{number:016x} {term}" for number, term in rows]
        self._broker.archive.folder.write_lines(WRITTEN_NAME, lines)

    async def load_note_early(self) -> None:
        """Load the note as soon as a leader is known, even if the archive is still unused.

        A member that restarted without a note would take its group's first claim for a copy's.
        """
        await self._broker.ledger.wait_replayed()
        await self._has_known_leader.wait()
        with suppress(OSError):  # Whoever needs the note tries again.
            await self.load_note()

    async def load_note(self) -> BucketNote:
        """Bring the member's note up to date, once, and return it. A leader must be known."""
        async with self._note_lock:
            if self._note is None:
                await self._broker.archive.load()  # Loading removes temporary files.
                ledger = self._broker.ledger
                term = self._first_term or ledger.view.term
                self._note = await self._broker.archive.run_on_disk(
                    self._update_note, ledger.members.own.directory_id, term - 1
                )
            return self._note

    def _update_note(self, directory_id: int, term: int) -> BucketNote:
        """A new or copied directory cannot tell whose claims were made up to `term`."""
        config, folder = self._broker.config, self._broker.archive.folder
        inode = folder.files.inode(f"{config.data_dir}/{DIRECTORY_ID_NAME}")
        previous, inherited_term = None, term
        with suppress(ValueError):  # If the note is damaged, the directory may be a copy.
            previous = read_note(folder)
            if previous and (previous.directory_id, previous.inode) == (directory_id, inode):
                inherited_term = previous.inherited_term
        settings = config.archive
        note = BucketNote(
            settings=evolve(
                settings,
                ca_file=settings.ca_file and os.path.abspath(settings.ca_file),
                credentials_file=settings.credentials_file
                and os.path.abspath(settings.credentials_file),
            ),
            directory_id=directory_id,
            inode=inode,
            inherited_term=inherited_term,
        )
        if note != previous:
            write_note(folder, note)
        return note

    def _own_claims(self, listing: _Listing, inherited_term: int) -> set[int]:
        """Return the claims of this incarnation's leaders, and those that its restore wrote."""
        members, writers = self._broker.ledger.members, self._broker.state.writers.by_number
        directory_ids = {members.own.directory_id, *map(members.directory_id_of, members.names)}
        own = {
            number
            for number in listing.claims
            if number in directory_ids
            or (number in writers and writers[number].term > inherited_term)
        }
        # An earlier leader may have been a member for longer, and known of older claims.
        claims = filter(None, map(listing.claims.get, own))
        return own | {n for claim in claims for n in claim.replaces if n in listing.claims}

    def _report_others(self, listing: _Listing, own: set[int]) -> None:
        others = sorted(listing.claims.keys() - own)
        if others and len(others) != len(self._reported):
            log.warning("archive.bucket_shared", claims=[claim_name(n) for n in others])
        self._reported = others

    async def _write(
        self, term: int, listing: _Listing, unused: dict[str, int], own: set[int]
    ) -> None:
        broker = self._broker
        archive = self._broker.archive
        writers = self._broker.state.writers.by_number
        number = 1 + broker.environment.host.random.getrandbits(WRITER_BITS)
        writer = self._writer if self._term == term else number
        old_writers = (await self._old_writers() & listing.writers) - writers.keys()
        now_ms, in_use = broker.now_ms(), {writer, *listing.writers, *listing.claims}
        command = RecordWriters(
            stamped_ms=now_ms,
            added=((number, term), *((old, 0) for old in sorted(old_writers))),
            removed=tuple(
                row.number
                for row in sorted(writers.values())
                if row.number not in in_use and row.recorded_ms < now_ms - WRITER_MEMORY_MS
            ),
        )
        try:
            await broker.proposer.commit(command)
        except LedgerError as error:
            raise StoreFailed(f"cannot record a writer: {error}") from error
        if broker.ledger.members.standbys:
            await archive.run_on_disk(self._add_written, number, term, listing.claims)
        self._check_leads(term)
        time = datetime.fromtimestamp(now_ms // 1000, UTC).isoformat()
        author = f"{broker.config.node} at {broker.ledger.members.own.contact}, {time}"
        claim = Claim(
            author=author,
            writer=writer,
            needed=listing.needed,
            unused=unused,
            replaces=frozenset(own),
        )
        await archive.run_read(
            lambda: archive.bucket.put(claim_name(number), [encode_claim(claim)])
        )
        self._term, self._writer, self._newest = term, writer, number
        self._known = {**self._known, number: claim}

    async def _old_writers(self) -> set[int]:
        """Return the writers that the current and former members used below feature level 7."""
        archive, members = self._broker.archive, self._broker.ledger.members
        own = writer_of(members.own.directory_id, members.own.contact)
        writers = {own}
        for name in members.names:
            writers.add(writer_of(members.directory_id_of(name), members.contact_of(name) or ""))
        lines = await archive.run_on_disk(archive.folder.read_lines, OLD_WRITERS_NAME)
        if lines[1:2] == [f"{own:016x}"]:
            with suppress(ValueError):
                writers |= {int(line, 16) for line in lines[2:]}
        return writers

    def _check_leads(self, term: int) -> None:
        if not (self._broker.leadership.leads and self._broker.ledger.view.term == term):
            raise StoreFailed("this member is not the leader")


def read_claims(
    bucket: ObjectStore, sizes: Mapping[str, int], known: Mapping[int, Claim | None]
) -> dict[int, Claim | None]:
    """Read the claims among the listed objects, except the known ones. **Blocks**."""
    return {
        number: known.get(number) or decode_claim(b"".join(read_parts(bucket, name, size_bytes)))
        for name, size_bytes in sizes.items()
        if (number := parse_claim_name(name)) is not None
    }


def _list(bucket: ObjectStore, table: Archive, known: Mapping[int, Claim | None]) -> _Listing:
    sizes = {stored.name: stored.size_bytes for stored in bucket.list()}
    needed = {object_name(c.writer, c.id): c for c in table.chunks.values() if c.in_bucket}
    objects = {name: parsed for name in sizes if (parsed := parse_object_name(name))}
    return _Listing(
        needed=frozenset(needed),
        missing=[chunk for name, chunk in needed.items() if sizes.get(name) != chunk.size_bytes],
        dropped={name: writer for name, (writer, key) in objects.items() if table.is_garbage(key)},
        writers=frozenset(writer for writer, _chunk_id in objects.values()),
        claims=read_claims(bucket, sizes, known),
    )


def _find_unused(
    listing: _Listing, own: Collection[int], writers: Collection[int], now_ms: int, keep_ms: int
) -> tuple[dict[str, int], list[str]]:
    """Return the time until which each unused object is kept, and the objects to delete now."""
    own_claims = [claim for number in own if (claim := listing.claims[number])]
    other_claims = [claim for number, claim in listing.claims.items() if number not in own]
    unused, garbage = {}, []
    for name, writer in listing.dropped.items():
        times = [claim.unused[name] for claim in own_claims if name in claim.unused]
        # An object that this group may not delete is listed too, for the sake of its backups.
        if writer in writers or times or any(name in claim.needed for claim in own_claims):
            unused[name] = max(times, default=now_ms + keep_ms)
            is_kept = any(not claim or claim.keeps(name, writer, now_ms) for claim in other_claims)
            if writer in writers and unused[name] <= now_ms and not is_kept:
                garbage.append(name)
    return unused, garbage
