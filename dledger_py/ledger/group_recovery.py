"""Makes new groups from the log of an old one: restored from a backup, or rescued by one member.

Both append a configuration to a log, in a new term, and treat everything up to there as committed.
After a restore that is true, since all members of the new group begin with the same bytes. For a
rescue it is an operator's decision: entries that only the lost members had are gone, and entries of
this member stay, whether they were acknowledged or not.

Invariants:

- *The old and the new group do not accept each other's connections.* The data directories get new
  ids. So members of the old group are refused, and their hellos show that they know other
  directories (see `members`). Only a group that has not written its members down, in its first
  seconds, cannot tell.
- *One member rescues.* Two members with different logs would each append something else to theirs.
  The others are added afterwards, with empty data directories, and get the log.
- *A rescue can be interrupted anywhere and repeated.* Between its steps the member is unchanged, or
  a voter whose directory id is not the one in the log, which neither votes nor leads.

All functions block, and are for data directories that no process has open.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from attrs import evolve, frozen

from dledger_py.ledger.details import Details
from dledger_py.ledger.details import decode as decode_details
from dledger_py.ledger.details import encode as encode_details
from dledger_py.raft.membership import Configuration, decode, encode
from dledger_py.raft.types import Entry, Kind, NodeId
from dledger_py.runtime.progress import SILENT, ProgressReporter
from dledger_py.storage import Corrupt, DirectoryId, FileSystem, Identity, recover
from dledger_py.storage.backup import read_manifest
from dledger_py.storage.directory_id import DIRECTORY_ID_BITS, replace_directory_id
from dledger_py.storage.formats import End
from dledger_py.storage.inspection import Inspection, NoLog, inspect
from dledger_py.storage.manifest import BackupFile
from dledger_py.storage.refusal import drop_refusal_note
from dledger_py.storage.restore import restore

RandomBits = Callable[[int], int]


class InvalidMembers(ValueError):
    """Refused: a group cannot have these members. Nothing was changed."""


@frozen(kw_only=True)
class RecoveredMember:
    """A data directory that is ready to be started."""

    identity: Identity
    voters: tuple[str, ...]
    end: End
    """Its last entry, which is the configuration."""


@frozen(kw_only=True)
class LogReach:
    """How far a stopped member's log reaches: the greatest (last term, last index) is the best."""

    directory: str
    identity: Identity
    last_term: int
    last_index: int
    committed: int
    """The last entry known to be committed; there may be more."""
    members: tuple[str, ...]
    """Of the group, as this log has it; empty if it has no configuration."""

    @property
    def others(self) -> tuple[str, ...]:
        return tuple(name for name in self.members if name != self.identity.member)


def members_of(payload: bytes) -> tuple[str, ...]:
    """The members in an encoded configuration."""
    return decode(payload).members


def restore_member(
    files: FileSystem,
    backup: str,
    directory: str,
    *,
    member: str,
    members: Sequence[str],
    cluster: str | None,
    group: str | None,
    random_bits: RandomBits,
    on_file: Callable[[BackupFile], None] = lambda file: None,
    progress: ProgressReporter = SILENT,
) -> RecoveredMember:
    """Make the data directory of one initial member of a new group, in a new or empty directory.

    The cluster and the group are those of the backup unless given. Call it once for each member
    with the same `members`.

    **Durability**: on disk on return. **Raises** InvalidMembers, and as `storage.restore.restore`.
    """
    manifest = read_manifest(files, backup)
    known = manifest.identity
    try:
        identity = Identity(
            cluster=cluster or known.cluster, group=group or known.group, member=member
        )
        configuration = Configuration(voters=tuple(NodeId(name) for name in sorted(members)))
        payload = encode(configuration)
    except ValueError as error:
        raise InvalidMembers(str(error)) from error
    if not all(members):
        raise InvalidMembers(f"{', '.join(members)}: a member without a name")
    if member not in members:
        raise InvalidMembers(f"{member!r} is not among the members {', '.join(members)}")
    directory_id = 1 + random_bits(DIRECTORY_ID_BITS)
    end = restore(files, backup, directory, identity, payload, directory_id, on_file, progress)
    return RecoveredMember(identity=identity, voters=configuration.voters, end=end)


def reach(files: FileSystem, directory: str, progress: ProgressReporter = SILENT) -> LogReach:
    """What would be kept if this member rescued the group. Changes nothing.

    **Raises** NoLog; DirectoryInUse; Corrupt if the member would not start; OSError.
    """
    found = inspect(files, directory, progress)
    damage = found.first_damage
    if damage is not None:
        raise Corrupt(damage.file, damage.offset, damage.reason)
    if found.identity is None or found.hard_state is None or not found.segments:
        raise NoLog(f"{directory}: no entry in it")
    last = found.segments[-1]
    configuration = found.configuration
    return LogReach(
        directory=directory,
        identity=found.identity,
        last_term=_last_term(found),
        last_index=last.last_index,
        committed=found.hard_state.commit,
        members=members_of(configuration) if configuration is not None else (),
    )


def rescue_member(
    files: FileSystem, directory: str, random_bits: RandomBits, progress: ProgressReporter = SILENT
) -> RecoveredMember:
    """Make this member the only one of its group, with the log it has.

    **Durability**: on disk on return. **Raises** as `reach`.
    """
    found = reach(files, directory, progress)
    identity = found.identity
    recovered = recover(files, directory, identity, random_bits=random_bits)
    try:
        log, hard = recovered.log, recovered.hard_state_file
        known = [decode(payload) for _index, payload in recovered.configurations]
        directory_id = DirectoryId(1 + random_bits(DIRECTORY_ID_BITS), older=False)
        payload = encode(
            _alone(NodeId(identity.member), known[-1] if known else None, directory_id)
        )
        state = hard.load()
        term = max(state.term, log.last_term) + 1
        hard.save(term, None, state.commit)
        entry = Entry(index=log.last_index + 1, term=term, kind=Kind.CONFIG, payload=payload)
        log.write([log.encode([entry])])
        hard.save(term, None, log.last_index)
        replace_directory_id(files, directory, directory_id)
        drop_refusal_note(files, directory)
        end = End(log.last_index, log.last_term, log.end_position, log.last_crc)
    finally:
        recovered.close()
    return RecoveredMember(identity=identity, voters=(identity.member,), end=end)


def _alone(me: NodeId, before: Configuration | None, directory_id: DirectoryId) -> Configuration:
    told = dict(before.details).get(me) if before is not None else None
    details = decode_details(told) if told is not None else Details(address="")
    details = evolve(details, directory_id=directory_id.number, stays_learner=False)
    return Configuration(voters=(me,), details=((me, encode_details(details)),))


def _last_term(found: Inspection) -> int:
    terms = [segment.last_term for segment in found.segments if segment.entries]
    return terms[-1] if terms else 0
