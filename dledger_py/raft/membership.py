"""Cluster configurations, the changes between them, and their encoding (§6; thesis chapter 4).

Adding a learner or updating member metadata (`AddLearner`, `Describe`) requires only one log entry,
because it does not affect majorities. Changing the voters (`MakeVoter`, `Remove`, `Replace`,
`Reset`, `Switch`) requires two entries: a joint configuration of the old and the new voters,
followed by the new configuration. The leader appends the second entry once the first is committed.

Invariants:
- A configuration takes effect as soon as its entry is in the log, whether or not it is committed.
  If the entry is truncated, the previous configuration applies again (see `LogView.configuration`).
  If configurations took effect only when committed, two members could use configurations whose
  majorities do not overlap.
- In a joint configuration, every decision requires a majority of both the old and the new voters,
  so that neither set can decide alone.
- A new voter is always a learner first, so it already has the log when its vote starts to count.
- Learners receive entries, but their votes are neither requested nor counted. A learner does
  respond to vote requests, however, because it may have been made a voter by an entry that it has
  not received yet.

See also: changes.py, which decides when a change may start and carries it out.
"""

from collections.abc import Container, Mapping
from struct import Struct
from struct import error as struct_error

from attrs import define, evolve, frozen

from dledger_py.raft import quorum
from dledger_py.raft.types import (
    AddLearner,
    Change,
    Describe,
    MakeVoter,
    NodeId,
    Remove,
    Replace,
    Reset,
    Switch,
)

MEMBERS_MAX = 64
"""The maximum number of voters, and also of learners, in one configuration.

Adding voters beyond nine only slows down replication, but many learners can be useful.
"""

NAME_BYTES_MAX = 255
"""The maximum length of a node name in UTF-8. The length is encoded in one byte."""

VERSION = 1
"""The format version, which is the first byte of an encoded configuration.

Increase it for any format change that an older release could misread.
"""

DETAILS_BYTES_MAX = 1024
"""The maximum size of one member's encoded metadata."""

_COUNTS = Struct(">BBBBB")
_LENGTH = Struct(">H")


class Forbidden(ValueError):
    """The change is not allowed in the current configuration. Nothing was changed."""


@frozen(kw_only=True)
class Configuration:
    """The members of a cluster.

    In a joint configuration, `voters_old` contains the voters before the change and `voters`
    contains the voters after it. Otherwise `voters_old` is empty. An old voter that stays as a
    learner is also in `learners`. `details` contains opaque metadata that the driver stores about
    the members, with at most one item per member.

    **Raises** ValueError if a name appears twice, if there is no voter, or if `details` refers to a
    node that is not a member.
    """

    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...] = ()
    voters_old: tuple[NodeId, ...] = ()
    details: tuple[tuple[NodeId, bytes], ...] = ()

    def __attrs_post_init__(self) -> None:
        if not self.voters:
            raise ValueError("a configuration needs at least one voter")
        for names in (self.voters + self.learners, self.voters_old):
            if len(dict.fromkeys(names)) != len(names):
                raise ValueError(f"duplicate name in the member list {names}")
        described_nodes = [node for node, _ in self.details]
        if len(dict.fromkeys(described_nodes)) != len(described_nodes):
            raise ValueError(f"duplicate name in the member metadata: {described_nodes}")
        if not set(described_nodes).issubset(self.members):
            raise ValueError(
                f"the metadata for {described_nodes} includes a node that is not a member"
            )

    @property
    def is_joint(self) -> bool:
        return bool(self.voters_old)

    @property
    def all_voters(self) -> tuple[NodeId, ...]:
        """All members that have a vote in the old or the new set of voters."""
        return tuple(dict.fromkeys(self.voters + self.voters_old))

    @property
    def members(self) -> tuple[NodeId, ...]:
        """All members that receive entries, including learners."""
        return tuple(dict.fromkeys(self.all_voters + self.learners))

    def is_majority(self, granted: Container[NodeId]) -> bool:
        """Check whether `granted` is a quorum. A joint configuration needs two majorities (§6)."""
        return quorum.is_majority(self.voters, granted) and (
            not self.voters_old or quorum.is_majority(self.voters_old, granted)
        )

    def agreed(self, values: Mapping[NodeId, int]) -> int:
        """Return the highest value that a quorum has reached (see `quorum.agreed`)."""
        number = quorum.agreed(self.voters, values)
        if self.voters_old:
            return min(number, quorum.agreed(self.voters_old, values))
        return number

    def changed(self, change: Change) -> Configuration:
        """Return the configuration to append for `change`.

        The result is a joint configuration if the set of voters changes.

        **Raises** Forbidden if the change is not allowed in this configuration.
        """
        if self.is_joint:
            raise Forbidden("another membership change is in progress")
        voters, learners = self.voters, self.learners
        match change:
            case AddLearner(node=node, details=details):
                _require(node not in self.members, f"{node} is already a member")
                _require_room_for_learner(learners)
                _require(
                    0 < len(node.encode()) <= NAME_BYTES_MAX,
                    f"invalid member name {node!r} (expected 1 to {NAME_BYTES_MAX} bytes)",
                )
                _require(
                    len(details) <= DETAILS_BYTES_MAX,
                    f"the metadata for {node} is too long: {len(details)} bytes (the limit is "
                    f"{DETAILS_BYTES_MAX})",
                )
                new_details = ((node, details),) if details else ()
                return evolve(self, learners=(*learners, node), details=self.details + new_details)
            case Remove(node=node) if node in learners:
                return evolve(
                    self,
                    learners=_without(learners, node),
                    details=_details_without(self.details, (node,)),
                )
            case Remove(node=node):
                _require(node in voters, f"{node} is not a member")
                _require(len(voters) > 1, f"cannot remove {node}: it is the last voter")
                return self._joint(_without(voters, node), learners)
            case MakeVoter(node=node):
                _require(node in learners, f"{node} is not a learner")
                _require(
                    len(voters) < MEMBERS_MAX,
                    f"the group already has the maximum of {MEMBERS_MAX} voters",
                )
                return self._joint((*voters, node), _without(learners, node))
            case Replace(old=old, new=new):
                _require(old in voters, f"{old} is not a voter")
                _require(new in learners, f"{new} is not a learner")
                return self._joint((*_without(voters, old), new), _without(learners, new))
            case Reset(node=node, details=details):
                _require(node in self.members, f"{node} is not a member")
                described = self.changed(Describe(details=((node, details),)))
                if node in learners:
                    return described
                _require(len(voters) > 1, f"cannot replace {node}: it is the last voter")
                _require_room_for_learner(learners)
                return described._joint(_without(voters, node), (*learners, node))
            case Switch(voters=new_voters):
                _require(
                    0 < len(new_voters) == len(set(new_voters).intersection(learners)),
                    f"the new voters {new_voters} must be distinct learners",
                )
                staying = tuple(node for node in learners if node not in new_voters)
                return self._joint(new_voters, staying + voters)
            case Describe(details=details):
                nodes = tuple(node for node, _ in details)
                _require(
                    set(nodes).issubset(self.members),
                    f"the metadata for {nodes} includes a node that is not a member",
                )
                longest_bytes = max((len(encoded) for _, encoded in details), default=0)
                _require(
                    longest_bytes <= DETAILS_BYTES_MAX,
                    f"the metadata for {nodes} is too long: {longest_bytes} bytes (the limit is "
                    f"{DETAILS_BYTES_MAX})",
                )
                return evolve(self, details=(*_details_without(self.details, nodes), *details))

    def final_configuration(self) -> Configuration:
        """Return the final configuration that follows this joint configuration."""
        removed = tuple(node for node in self.voters_old if node not in self.voters + self.learners)
        return evolve(self, voters_old=(), details=_details_without(self.details, removed))

    def _joint(self, voters: tuple[NodeId, ...], learners: tuple[NodeId, ...]) -> Configuration:
        return evolve(self, voters=voters, learners=learners, voters_old=self.voters)


def encode(configuration: Configuration) -> bytes:
    """Encode a configuration as the payload of a CONFIG entry.

    The payload starts with the version and four counts. The member names follow, each prefixed with
    a one-byte length. The metadata records come last, each prefixed with the member's name and a
    two-byte length.
    """
    groups = (configuration.voters, configuration.learners, configuration.voters_old)
    counts = [len(group) for group in groups]
    parts = [_COUNTS.pack(VERSION, *counts, len(configuration.details))]
    parts += (_encode_name(name) for group in groups for name in group)
    for name, details in configuration.details:
        parts += (_encode_name(name), _LENGTH.pack(len(details)), details)
    return b"".join(parts)


def _encode_name(name: NodeId) -> bytes:
    raw = name.encode()
    return bytes((len(raw),)) + raw


def decode(payload: bytes | memoryview) -> Configuration:
    """Decode the payload of a CONFIG entry.

    **Raises** ValueError if the payload is not a valid configuration.
    """
    reader = _ByteReader(bytes(payload))
    try:
        version, voters, learners, voters_old, details_count = _COUNTS.unpack(
            reader.read(_COUNTS.size)
        )
        if version != VERSION:
            raise ValueError(
                f"unsupported configuration format version {version} (expected {VERSION})"
            )
        groups = [
            tuple(reader.name() for _ in range(count)) for count in (voters, learners, voters_old)
        ]
        details = []
        for _ in range(details_count):
            name = reader.name()
            (length,) = _LENGTH.unpack(reader.read(_LENGTH.size))
            details.append((name, reader.read(length)))
    except IndexError, struct_error:
        raise ValueError(f"the configuration is truncated after {len(reader.data)} bytes") from None
    if reader.offset != len(reader.data):
        raise ValueError(f"the configuration has {len(reader.data) - reader.offset} trailing bytes")
    return Configuration(
        voters=groups[0], learners=groups[1], voters_old=groups[2], details=tuple(details)
    )


@define
class _ByteReader:
    """Reads a byte string sequentially."""

    data: bytes
    offset: int = 0

    def read(self, count: int) -> bytes:
        stop = self.offset + count
        if stop > len(self.data):
            raise IndexError
        chunk = self.data[self.offset : stop]
        self.offset = stop
        return chunk

    def name(self) -> NodeId:
        return NodeId(self.read(self.read(1)[0]).decode())


def _without(names: tuple[NodeId, ...], name: NodeId) -> tuple[NodeId, ...]:
    return tuple(member for member in names if member != name)


def _details_without(
    details: tuple[tuple[NodeId, bytes], ...], nodes: tuple[NodeId, ...]
) -> tuple[tuple[NodeId, bytes], ...]:
    return tuple(pair for pair in details if pair[0] not in nodes)


def _require_room_for_learner(learners: tuple[NodeId, ...]) -> None:
    _require(
        len(learners) < MEMBERS_MAX, f"the group already has the maximum of {MEMBERS_MAX} learners"
    )


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise Forbidden(message)
