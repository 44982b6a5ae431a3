"""The harness that runs golden scripts, and the pytest option that regenerates them."""

from collections.abc import Callable
from itertools import count

import attrs
import pytest

from chaos.sim.disk import hard_state_with
from dledger_py.raft.config import RaftConfig
from dledger_py.raft.far_behind import may_replace
from dledger_py.raft.log_view import LogView
from dledger_py.raft.membership import Configuration, decode
from dledger_py.raft.raft import Raft
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import (
    MESSAGES,
    AddLearner,
    AppendEntries,
    Change,
    ChangeMembers,
    ClockStalled,
    Complete,
    Effect,
    ElectableChanged,
    EntriesRead,
    Entry,
    Event,
    HardState,
    Kind,
    MakeVoter,
    Message,
    NodeId,
    PeerUnreachable,
    Persist,
    Persisted,
    Propose,
    ReadBarrier,
    ReadEntries,
    Received,
    Remove,
    Replace,
    RoleChanged,
    Send,
    Tick,
    TransferLeadership,
    Trimmed,
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite-scripts",
        action="store_true",
        help="rewrite the expected output of tests/raft/scripts, and fail once to be looked at",
    )


@attrs.frozen
class Disk:
    """The durable state of one member.

    The log starts after the committed entry `before`, whose term is `term_before`.
    """

    hard_state: HardState = attrs.field(factory=HardState)
    entries: tuple[Entry, ...] = ()
    before: int = 0
    term_before: int = 0
    configuration: tuple[int, Configuration] | None = None
    """The configuration that was in effect before the start of the log, and its index."""

    def log_view(self, *, in_memory: bool) -> LogView:
        runs: list[tuple[int, int]] = []
        for entry in self.entries:
            if not runs or runs[-1][1] != entry.term:
                runs.append((entry.index, entry.term))
        initial = [self.configuration] if self.before and self.configuration else []
        return LogView(
            first_index=self.before + 1,
            last_index=self.before + len(self.entries),
            terms=runs,
            previous_term=self.term_before,
            tail=self.entries if in_memory else (),
            configurations=initial
            + [
                (entry.index, decode(entry.payload))
                for entry in self.entries
                if entry.kind == Kind.CONFIG
            ],
        )

    def dropped(self, before: int) -> Disk:
        """Return a copy without the entries up to `before`."""
        gone = self.entries[: before - self.before]
        configuration = self.configuration
        for entry in gone:
            if entry.kind == Kind.CONFIG:
                configuration = (entry.index, decode(entry.payload))
        return attrs.evolve(
            self,
            entries=self.entries[len(gone) :],
            before=before,
            term_before=gone[-1].term,
            configuration=configuration,
        )


class Harness:
    """Raft cores with a simulated network and disks, where nothing happens without a command.

    Each method is a script command.
    """

    def __init__(self) -> None:
        self.cores: dict[str, Raft] = {}
        self.wires: list[tuple[str, str, Message]] = []
        self.written: dict[str, list[Persist]] = {}
        self.disks: dict[str, Disk] = {}
        self.reads: dict[str, list[ReadEntries]] = {}
        self.cut_off: dict[str, None] = {}
        self.founders: tuple[NodeId, ...] = ()
        self.lines: list[str] = []
        self._tickets = count(1)
        self._settings: dict[str, int] = {}

    def play(self, line: str) -> None:
        """Run one command: a name followed by arguments, where `key=value` is a keyword."""
        name, *words = line.split()
        keywords = dict(word.split("=") for word in words if "=" in word)
        getattr(self, name.replace("-", "_"))(*[w for w in words if "=" not in w], **keywords)

    def cluster(self, *names: str, **settings: str) -> None:
        """Create members with empty logs. The settings are fields of `RaftConfig`."""
        self.wires.clear()
        self.cut_off.clear()
        self._settings = {"election_timeout_ticks": 10, "heartbeat_ticks": 2}
        self._settings |= {name: int(value) for name, value in settings.items()}
        self.founders = tuple(NodeId(name) for name in names)
        for dropped in [name for name in self.cores if name not in names]:
            del self.cores[dropped], self.disks[dropped], self.written[dropped]
        for name in names:
            self.disks[name] = self._empty_disk()
        for name in names:
            self.restart(name)

    def _empty_disk(self) -> Disk:
        return Disk(configuration=(0, Configuration(voters=self.founders)))

    def joiner(self, name: str) -> None:
        """Create a node that is not a member yet."""
        self.disks[name] = self._empty_disk()
        self.restart(name)

    def log(self, name: str, *spots: str, term: str = "0", commit: str = "0") -> None:
        """Restart a member with a log such as `1@1 2@1 3@4`, where each entry is `index@term`."""
        entries = entries_at(*spots)
        last = entries[-1].term if entries else 0
        hard_state = HardState(term=max(int(term), last), vote=None, commit=int(commit))
        self.disks[name] = attrs.evolve(self._empty_disk(), hard_state=hard_state, entries=entries)
        self.restart(name)

    def restart(self, name: str) -> None:
        """Restart a member from its disk. Writes that were not synced are lost."""
        in_memory = self._settings.get("tail_bytes_max") != 0
        self.written[name] = []
        self.reads[name] = []
        self.cores[name] = Raft(
            config=RaftConfig(
                node=NodeId(name),
                members=self.founders,
                joining=name not in self.founders,
                **self._settings,
            ),
            log=self.disks[name].log_view(in_memory=in_memory),
            hard_state=self.disks[name].hard_state,
            random=lambda n: 0,
        )

    def tick(self, name: str, times: str = "1") -> None:
        for _ in range(int(times)):
            self.step(name, Tick())

    def propose(self, name: str, size: str = "1") -> None:
        self.step(name, Propose(ticket=next(self._tickets), payload=bytes(int(size))))

    def read(self, name: str) -> None:
        self.step(name, ReadBarrier(ticket=next(self._tickets)))

    def stall(self, name: str) -> None:
        """Notify a member that its clock has stalled."""
        self.step(name, ClockStalled())

    def transfer(self, name: str, to: str) -> None:
        """Ask a member to transfer its leadership."""
        self.step(name, TransferLeadership(ticket=next(self._tickets), to=NodeId(to)))

    def change(self, name: str, verb: str, *nodes: str) -> None:
        """Ask a member to `add`, `make-voter`, `remove` or `replace` nodes."""
        changes: dict[str, Callable[..., Change]] = {
            "add": lambda node: AddLearner(node=node),
            "make-voter": lambda node: MakeVoter(node=node),
            "remove": lambda node: Remove(node=node),
            "replace": lambda old, new: Replace(old=old, new=new),
        }
        ticket = next(self._tickets)
        self.step(name, ChangeMembers(ticket=ticket, change=changes[verb](*nodes)))

    def members(self, *names: str) -> None:
        """Show the configuration that is in effect."""
        for name in names:
            core = self.cores[name]
            shown = brief_configuration(core.configuration)
            self.lines.append(
                f"{name}@{core.term} goes by {shown} at {core.log.configuration_index}"
            )

    def unreachable(self, name: str, peer: str) -> None:
        self.step(name, PeerUnreachable(peer=NodeId(peer)))

    def electable(self, name: str, value: str) -> None:
        self.step(name, ElectableChanged(electable=value == "yes"))

    def sync(self, *names: str, up_to: str = "0") -> None:
        """Make writes durable on the named members, or on all members if none are named.

        If `up_to` is given, only writes up to that number become durable.
        """
        for name in names or tuple(self.cores):
            last = int(up_to) or 1 << 30
            due = [persist for persist in self.written[name] if persist.write <= last]
            self.written[name] = self.written[name][len(due) :]
            for persist in due:
                disk = self.disks[name]
                entries = disk.entries
                if persist.first is not None:
                    entries = entries[: persist.first - 1 - disk.before] + persist.entries
                hard_state = HardState(term=persist.term, vote=persist.vote)
                self.disks[name] = attrs.evolve(disk, hard_state=hard_state, entries=entries)
            if due:
                self.step(name, Persisted(write=due[-1].write))

    def load(self, name: str) -> None:
        """Complete the disk reads that a leader has requested."""
        wanted, self.reads[name] = self.reads[name], []
        for request in wanted:
            disk = self.disks[name]
            at = request.first - 1 - disk.before
            entries = disk.entries[at : at + 2] if at >= 0 else ()
            self.step(name, EntriesRead(peer=request.peer, first=request.first, entries=entries))

    def trim_before(self, name: str, first: str) -> None:
        """Trim the applied entries before `first` from a member's disk."""
        self.disks[name] = self.disks[name].dropped(int(first) - 1)
        self.step(name, Trimmed(first_index=int(first)))

    def copy(self, source: str, name: str) -> None:
        """Restart a member with a copy of the committed part of the log of `source`.

        The copy is installed only if it is allowed to replace the member's own log.
        """
        given = self.disks[source]
        commit = self.cores[source].commit
        entries = given.entries[: commit - given.before]
        own = self.disks[name]
        if not may_replace(
            own.log_view(in_memory=False), given.before + 1, given.term_before, commit
        ):
            self.lines.append(f"{name} keeps its log")
            return
        last_term = entries[-1].term if entries else given.term_before
        hard_state = hard_state_with(own.hard_state, commit, last_term)
        self.disks[name] = attrs.evolve(given, hard_state=hard_state, entries=entries)
        self.restart(name)

    def deliver(self, *names: str) -> None:
        """Deliver the messages in flight to the named members, or to all members.

        Messages that are sent in response stay in flight.
        """
        wires, self.wires = self.wires, []
        for to, sender, message in wires:
            if names and to not in names:
                self.wires.append((to, sender, message))
            else:
                self.step(to, Received(sender=NodeId(sender), message=message))

    def drop(self, *names: str) -> None:
        """Drop the messages in flight to the named members, or to all members."""
        self.wires = [wire for wire in self.wires if names and wire[0] not in names]

    def repeat(self) -> None:
        """Duplicate every message in flight."""
        self.wires = [wire for wire in self.wires for _ in range(2)]

    def reverse(self) -> None:
        self.wires.reverse()

    def cut(self, *names: str) -> None:
        """Isolate these members, so that they can neither send nor receive messages."""
        self.cut_off |= dict.fromkeys(names)

    def join(self) -> None:
        self.cut_off.clear()

    def run_until_idle(self) -> None:
        """Sync and deliver until nothing is left to do."""
        while self.wires or any(self.written.values()):
            self.sync()
            self.deliver()

    def quiet(self, command: str, *words: str) -> None:
        """Run a command without showing its output."""
        shown = len(self.lines)
        self.play(" ".join((command, *words)))
        del self.lines[shown:]

    def inject(self, to: str, sender: str, kind: str, **fields: str) -> None:
        """Deliver a made-up message to a member. `entry=2@3` adds an entry to an append."""
        types = {message_type.__name__: message_type for message_type in MESSAGES}
        spots = fields.pop("entry", "")
        values: dict[str, object] = {name: int(value) for name, value in fields.items()}
        if kind == "AppendEntries":
            values = {
                "entries": entries_at(spots),
                "prev_index": 0,
                "prev_term": 0,
                "commit": 0,
                **values,
            }
        self.step(to, Received(sender=NodeId(sender), message=types[kind](**values)))  # type: ignore[arg-type]

    def status(self, *names: str) -> None:
        for name in names or tuple(self.cores):
            core = self.cores[name]
            seen = core.statistics()
            self.lines.append(
                f"{name}@{core.term} {seen.role} leader={seen.leader} last={seen.last_index}"
                f"@{core.log.last_term} durable={seen.durable_index} commit={seen.commit_index}"
            )
            self.lines.extend(
                f"  {peer.peer} {peer.state} match={peer.match} next={peer.next}"
                for peer in seen.peers
            )

    def step(self, name: str, event: Event) -> list[Effect]:
        """Pass an event to a member, then perform and show the effects."""
        core = self.cores[name]
        effects = core.step(event)
        for effect in effects:
            self.lines.append(f"{name}@{core.term} {brief(effect)}")
            if isinstance(effect, Send):
                if name not in self.cut_off and effect.to not in self.cut_off:
                    self.wires.append((effect.to, name, effect.message))
            elif isinstance(effect, Persist):
                self.written[name].append(effect)
            elif isinstance(effect, ReadEntries):
                self.reads[name].append(effect)
        return effects

    def leader(self) -> Raft:
        """Return the core that is the leader in the highest term."""
        cores = [core for core in self.cores.values() if type(core.role) is Leader]
        return max(cores, key=lambda core: core.term)


def brief(effect: Effect) -> str:
    """Format an effect as one line of script output."""
    match effect:
        case Send(to=to, message=message):
            return f"-> {to} {brief_message(message)}"
        case Persist(write=write, vote=vote, first=first, entries=entries):
            at = f" at {first} [{spots(entries)}]" if first is not None else ""
            return f"write #{write} vote={vote}{at}"
        case RoleChanged(role=role, leader=leader):
            return f"is {role}, leader={leader}"
        case Complete(ticket=ticket, outcome=outcome):
            return f"complete {ticket} {outcome}"
        case _:
            return str(effect)


def brief_message(message: Message) -> str:
    hidden = ("entries", "prev_index", "prev_term") if isinstance(message, AppendEntries) else ()
    names = message.__struct_fields__
    fields = {name: getattr(message, name) for name in names if name not in hidden}
    words = " ".join(f"{name}={value}" for name, value in fields.items())
    if isinstance(message, AppendEntries):
        prev = f"prev={message.prev_index}@{message.prev_term}"
        return f"AppendEntries {prev} [{spots(message.entries)}] {words}"
    return f"{type(message).__name__} {words}"


def entries_at(*spots: str) -> tuple[Entry, ...]:
    return tuple(
        Entry(index=int(index), term=int(term), kind=Kind.COMMAND, payload=b"")
        for index, term in (spot.split("@") for spot in spots if spot)
    )


def spots(entries: tuple[Entry, ...]) -> str:
    """Format entries as `index@term`, adding `(new voters / old voters + learners)` to
    configurations.
    """
    words = []
    for entry in entries:
        word = f"{entry.index}@{entry.term}"
        if entry.kind == Kind.CONFIG:
            word += brief_configuration(decode(entry.payload))
        words.append(word)
    return " ".join(words)


def brief_configuration(configuration: Configuration) -> str:
    old = f" / {' '.join(configuration.voters_old)}" if configuration.is_joint else ""
    learners = f" + {' '.join(configuration.learners)}" if configuration.learners else ""
    return f"({' '.join(configuration.voters)}{old}{learners})"


@pytest.fixture
def harness() -> Harness:
    return Harness()


@pytest.fixture
def led() -> Callable[..., Harness]:
    """Build a harness in which n1 is the leader in term 1 and its no-op is committed everywhere."""

    def build(members: int = 3, **settings: str) -> Harness:
        harness = Harness()
        harness.cluster(*(f"n{number + 1}" for number in range(members)), **settings)
        harness.tick("n1", "10")
        harness.run_until_idle()
        harness.tick("n1", "2")
        harness.run_until_idle()
        harness.lines.clear()
        return harness

    return build
