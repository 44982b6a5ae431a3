"""The members of the group: what the log says of them, and what they say of themselves.

The current configuration (`dledger_py.raft.membership`) names them; before the first one is
written, the settings do. Each member describes itself in its hello, and the leader writes that into
the configuration: its address, and the *id of its data directory*.

Invariants:

- *A member with an emptied data directory is refused.* Its directory id is not the one in the log:
  it has forgotten its votes and what it acknowledged. It comes back by being removed and added
  again, as a learner.
- *A data directory that is not in the log has no vote* once any directory ids are: it could be an
  emptied one. Its member ignores vote requests and does not stand for election; it takes entries,
  so that it is soon in the log. All initial members are written down at once, so that a majority of
  them always has a vote.
- *Each hello carries the newest committed configuration.* A member that was away may not know the
  data directory of the current leader, and would refuse it, while only that leader's log could
  tell. That the old directory was removed is committed: a member that lacks this entry cannot win
  an election with the vote of the new one.
- *A member that is announced anew must introduce itself again.* What was heard under its name may
  come from a data directory that no longer exists: it is forgotten, and the connection that it came
  by is closed.
- *A group that was copied or moved as a whole does not use the addresses in its log* (see
  `configured_peers`). Its first leader writes the new addresses of all members in one entry: with
  some of the old ones left, a member could reach the original group.
- Non-members may connect and are answered: a member that is behind does not know its new leader
  yet, and a removed one asks for votes, which the core refuses.

See also: which changes are legal and how they commit (`dledger_py.raft`), writing details and
promoting learners (`member_keeper`), the connections to the members (`links`).
"""

from __future__ import annotations

from hashlib import blake2b

import structlog
from attrs import define, evolve, field, frozen

from dledger_py.ledger.config import LedgerConfig, split_address
from dledger_py.ledger.configured_peers import (
    Side,
    addresses_of,
    contradiction,
    decode_side,
    encode_initial_members,
    has_moved,
    other_addresses,
)
from dledger_py.ledger.details import Details, decode
from dledger_py.ledger.peer_frames import HELLO_LIMIT_BYTES, Hello, PeerFrameError, encode_hello
from dledger_py.raft.membership import Configuration
from dledger_py.raft.membership import decode as decode_configuration
from dledger_py.raft.types import NodeId
from dledger_py.runtime.host import Socket
from dledger_py.storage import DirectoryId

log = structlog.get_logger()

PLACED = 1 << 63
"""Directory ids are smaller (`storage.directory_id`)."""


@frozen(kw_only=True)
class MemberView:
    """One member, for operators."""

    name: str
    role: str
    """voter, learner, joining (about to be a voter) or leaving (about to be none)."""
    address: str
    contact: str
    stays_learner: bool


@define(eq=False)
class Members:
    """The members of one group. Event loop only."""

    config: LedgerConfig
    own: Details
    """What this member says of itself."""
    directory: DirectoryId
    _configuration: Configuration
    _index: int
    """The index of its entry."""
    _details: dict[str, Details] = field(factory=dict, init=False)
    _heard: dict[str, Details] = field(factory=dict, init=False)
    """What members said of themselves in their latest hello."""
    _newer_index: int = field(init=False, default=0)
    _newer_directory_ids: dict[str, int] = field(factory=dict, init=False)
    """Those of a newer committed configuration that this member's log does not have yet."""
    _moved: bool = field(init=False, default=False)
    """Whether all members were copied or moved together since their addresses were written down."""
    _admitted: bool = field(init=False, default=False)
    _others_completed: bool = field(init=False, default=False)

    def __attrs_post_init__(self) -> None:
        self._heard[self.config.node] = self.own
        self._admitted = self.directory.older
        self.use(self._configuration, self._index)

    # ---- what the log says

    def use(self, configuration: Configuration, index: int) -> tuple[str, ...]:
        """This configuration, at `index`, is in force. Returns the other members that it announces:
        those that were no members, or had a directory id, and have none in it.

        **Raises** ValueError if a newer version wrote it.
        """
        before = {name for name in self.names if not self.directory_id_of(name)}
        self._configuration = configuration
        self._index = index
        self._details = {node: decode(raw) for node, raw in configuration.details}
        me = self.config.node
        moved = has_moved(me, self._configured_addresses, self._written_addresses)
        if moved and not self._moved:
            log.warning(
                "members.all_moved",
                node=me,
                addresses=self._configured_addresses,
                before=self._written_addresses,
                advice="all members have other addresses in the settings than in the log: the data"
                " folders were moved, or copied. Only the addresses in the settings are used",
            )
        self._moved = moved
        if self.directory_id_of(me) == self.own.directory_id:
            self._admitted = True
        unknown = [name for name in self.names if name != me and not self.directory_id_of(name)]
        announced = tuple(name for name in unknown if name not in before)
        for name in announced:
            self._heard.pop(name, None)
        return announced

    @property
    def completed(self) -> bool:
        """Whether directory ids of members are in the log. A member that is announced has none
        yet."""
        return any(details.directory_id for details in self._details.values())

    @property
    def has_vote(self) -> bool:
        """Whether this member's data directory allows it to vote and stand for election."""
        return self._admitted or not (self.completed or self._others_completed)

    @property
    def names(self) -> tuple[str, ...]:
        """All members that get entries."""
        return self._configuration.members

    @property
    def voters(self) -> tuple[str, ...]:
        """All members with a vote once no change is under way."""
        return self._configuration.voters

    @property
    def learners(self) -> tuple[str, ...]:
        return self._configuration.learners

    @property
    def changing(self) -> bool:
        """Whether the voters are being changed."""
        return self._configuration.is_joint

    def others(self) -> dict[str, tuple[str, ...]]:
        """The other members' addresses, as far as they are known."""
        others = (name for name in self.names if name != self.config.node)
        return {name: found for name in others if (found := self.addresses_of(name))}

    def addresses_of(self, name: str) -> tuple[str, ...]:
        """The addresses at which this member may reach another one, best first.

        The settings come before the log: the way from here may be a special one. What the member
        itself said last comes at the end: both the settings and the log may be older than its move.
        """
        known = addresses_of(name, self.config.peers, self._written_addresses, moved=self._moved)
        heard = self._heard.get(name)
        return known if heard is None or heard.address in known else (*known, heard.address)

    @property
    def _configured_addresses(self) -> dict[str, str]:
        """Those in the settings, and where this member listens."""
        return {**self.config.peers, self.config.node: self.own.address}

    @property
    def _written_addresses(self) -> dict[str, str]:
        return {node: details.address for node, details in self._details.items()}

    def _written_address(self, name: str) -> str | None:
        details = self._details.get(name)
        return details.address if details is not None else None

    def contact_of(self, name: str) -> str | None:
        """What this member's user tells the others of it; None if nothing is known."""
        details = self._details.get(name)
        return (details.contact or None) if details is not None else None

    def directory_id_of(self, name: str) -> int:
        """The id of this member's data directory; 0 if none is in the log."""
        details = self._details.get(name)
        return details.directory_id if details is not None else 0

    def known_directory_id_of(self, name: str) -> int:
        """The same, from a newer configuration if another member's hello had one."""
        if self._newer_index > self._index and name in self._newer_directory_ids:
            return self._newer_directory_ids[name]
        return self.directory_id_of(name)

    def folders(self) -> tuple[int, ...]:
        """Numbers that tell this group from others with the same names: the directory ids in the
        log, or this member's own if it is alone. Empty before any is written. Behind them, from
        `PLACED` on, come hashes of each directory id and the address where clients reach its
        member.

        Directories are replaced, and members move, one at a time: so two members of one group have
        a number in common. A copied group has the same directory ids, all of them at other
        addresses.
        """
        if self.names == (self.config.node,):
            known = {self.config.node: self.own}
        else:
            known = {name: each for name, each in self._details.items() if each.directory_id}
        directory_ids = {details.directory_id for details in known.values()}
        if self._moved:
            known = {name: each for name, each in self._heard.items() if name in known}
        placed = {
            _placed(each.directory_id, each.contact) for each in known.values() if each.contact
        }
        return (*sorted(directory_ids), *sorted(placed))

    def stays_learner(self, name: str) -> bool:
        details = self._details.get(name)
        return details is not None and details.stays_learner

    @property
    def is_alone_and_unknown(self) -> bool:
        """Whether this is a group of one whose directory id is not in the log yet."""
        me = self.config.node
        return self.names == (me,) and self.directory_id_of(me) != self.own.directory_id

    def views(self) -> tuple[MemberView, ...]:
        """All members, by name."""
        return tuple(self._view(name) for name in sorted(self.names))

    def _view(self, name: str) -> MemberView:
        configuration = self._configuration
        role = "learner"
        if name in configuration.voters:
            before = configuration.voters_old or configuration.voters
            role = "voter" if name in before else "joining"
        elif name in configuration.voters_old:
            role = "leaving"
        return MemberView(
            name=name,
            role=role,
            address=self._written_address(name) or self.config.peers.get(name, ""),
            contact=self.contact_of(name) or "",
            stays_learner=self.stays_learner(name),
        )

    # ---- what members say

    def hello_to(self, peer: str, incarnation: int, committed: tuple[int, bytes]) -> Hello:
        """The hello to a dialled peer. `committed` is the index and encoding of the newest
        committed configuration. A member of a new group lists its initial members instead."""
        index, configuration = committed
        if not index:
            configuration = encode_initial_members(self._initial_members)
        hello = Hello(
            cluster=self.config.cluster,
            group=self.config.group,
            sender=self.config.node,
            receiver=peer,
            incarnation=incarnation,
            directory_id=self.own.directory_id,
            receiver_directory_id=self.known_directory_id_of(peer),
            completed=self.completed,
            address=self.own.address,
            contact=self.own.contact,
            configuration_index=index,
            configuration=configuration,
        )
        if not index and len(encode_hello(hello)) > HELLO_LIMIT_BYTES:
            return evolve(hello, configuration=b"")
        return hello

    def rejection(self, hello: Hello) -> str | None:
        """Why the sender of this hello must be refused, for a log line; None if it may be
        accepted."""
        config = self.config
        if hello.cluster != config.cluster:
            return f"{hello.sender!r} is of cluster {hello.cluster!r}, not of {config.cluster!r}"
        if hello.group != config.group:
            return f"{hello.sender!r} is of group {hello.group!r}, not of {config.group!r}"
        if hello.receiver != config.node:
            return f"{hello.sender!r} looks for {hello.receiver!r}, this is {config.node!r}"
        if hello.sender == config.node:
            return f"another process says that it is {config.node!r}, too"
        if hello.receiver_directory_id and hello.receiver_directory_id != self.own.directory_id:
            if self.directory_id_of(config.node) == self.own.directory_id:
                return (
                    f"{hello.sender!r} knows an older data folder of {config.node!r}: it is of the"
                    " group as it was before this member was replaced, restored or rescued"
                )
            log.error(
                "member.folder_unknown",
                node=config.node,
                told_by=hello.sender,
                advice=f"the group knows another data folder of {config.node}: this one was"
                " emptied or exchanged. Put the old one back, or have the member replaced"
                f" (dledger admin replaceMember -m {config.node})",
            )
            return f"{hello.sender!r} knows another data folder of {config.node!r}"
        return None

    @property
    def is_new_group(self) -> bool:
        """Whether this member's log has no configuration yet."""
        return not self._index and not self.config.join

    @property
    def _initial_members(self) -> dict[str, str]:
        return self._configured_addresses if self.is_new_group else {}

    def contradiction(self, hello: Hello) -> str | None:
        """Why the settings of this member and the sender contradict each other; None if they do
        not. **Raises** FrameError for a configuration that cannot be read."""
        try:
            theirs = decode_side(hello.sender, hello.configuration_index, hello.configuration)
        except ValueError as error:
            raise _unreadable(hello, error) from error
        written = () if self.is_new_group or not self._index else self.names
        ours = Side(node=self.config.node, initial_members=self._initial_members, members=written)
        reason = contradiction(ours, theirs)
        if reason is None:
            for name, (here, there) in other_addresses(ours, theirs).items():
                log.warning(
                    "members.addresses_differ",
                    member=name,
                    node=self.config.node,
                    address=here,
                    told_by=hello.sender,
                    other_address=there,
                )
        return reason

    def directory_rejection(self, hello: Hello) -> str | None:
        """Why the sender's data directory is refused; None if it is the known one, or none is
        known."""
        if self.known_directory_id_of(hello.sender) in (0, hello.directory_id):
            return None
        return (
            f"{hello.sender!r} has another data folder than the group knows: it was emptied or"
            " exchanged, and has forgotten what it voted for"
        )

    def record_hello(self, hello: Hello) -> None:
        """Remember what a member says of itself, until the leader has written it down, and of the
        group. **Raises** FrameError for a configuration that cannot be read."""
        if hello.configuration_index > max(self._index, self._newer_index) and (
            hello.receiver_directory_id == self.own.directory_id
            and hello.directory_id == self.known_directory_id_of(hello.sender) != 0
        ):
            self._newer_directory_ids = _directory_ids(hello)
            self._newer_index = hello.configuration_index
        self._others_completed |= hello.completed
        if hello.receiver_directory_id == self.own.directory_id:
            self._admitted = True
        if hello.address:
            self._heard[hello.sender] = Details(
                address=hello.address, directory_id=hello.directory_id, contact=hello.contact
            )

    @property
    def all_heard(self) -> bool:
        """Whether every voter has introduced itself."""
        return all(name in self._heard for name in self.voters)

    def outdated_details(self) -> tuple[tuple[NodeId, Details], ...]:
        """Members whose details in the log differ from what they say, with the new details. Empty
        for a group of one. After a move of the whole group these are all members whose address has
        changed."""
        if len(self.names) == 1:
            return ()
        found = []
        for name in self._configuration.members:
            written = self._details.get(name)
            heard = self._heard.get(name)
            if heard is None and self._moved and written is not None:
                address = self.config.peers.get(name, "")
                heard = Details(address=address, directory_id=written.directory_id)
            if heard is None:
                continue
            stays = written is not None and written.stays_learner
            new = evolve(heard, stays_learner=stays)
            if new != written:
                found.append((name, new))
        return tuple(found)


def own_details(config: LedgerConfig, directory_id: DirectoryId, listener: Socket) -> Details:
    """What this member says of itself."""
    host, port = split_address(config.peers[config.node], of=config.node)
    if not port:  # the system chose one
        port = listener.getsockname()[1]
    host = f"[{host}]" if ":" in host else host
    return Details(
        address=f"{host}:{port}", directory_id=directory_id.number, contact=config.contact
    )


def _placed(directory_id: int, contact: str) -> int:
    """A number for a data directory at an address."""
    digest = blake2b(f"{directory_id:x} {contact}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") | PLACED


def _directory_ids(hello: Hello) -> dict[str, int]:
    try:
        decoded = decode_configuration(hello.configuration)
        return {name: decode(raw).directory_id for name, raw in decoded.details}
    except ValueError as error:
        raise _unreadable(hello, error) from error


def _unreadable(hello: Hello, error: ValueError) -> PeerFrameError:
    return PeerFrameError(f"{hello.sender!r} sent a configuration that cannot be read: {error}")
