"""Golden scripts for the state machine, with commands above `---` and their results below it.

    put orders/0 orders/0
    ---
    stored orders/0 offset 0 at 66
    stored orders/0 offset 1 at 166
    > IndexMessages orders/0 from 0: 66+100#0 166+100#0

Each argument of `put` is one message, written as `topic/queue[:tags code][*record size]`. Lines
that start with `>` are effects. Every command is encoded as the payload of a log entry that
directly follows the previous one. To update the expected output, run pytest with REWRITE=1 and
review the diff. That run fails deliberately.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from attrs import define, evolve, field, frozen

from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.attributes import parse_changes
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.delays import RecallMessage, encode_move
from dledger_py.broker.state.commands.locks import LockQueues, UnlockQueues
from dledger_py.broker.state.commands.log import RaiseFeatureLevel, TrimLog
from dledger_py.broker.state.commands.offsets import CommitOffsets, EndResets, ResetOffsets
from dledger_py.broker.state.commands.pops import (
    Ack,
    AcknowledgeMessages,
    DueMessages,
    ExpirePops,
    HandleChange,
    Pop,
    PopMessages,
    SetRequestMode,
    encode_redelivery,
)
from dledger_py.broker.state.commands.topics_and_groups import (
    DeleteGroup,
    DeleteTopic,
    EnsureGroups,
    EnsureTopics,
    Initialise,
    PutGroup,
    PutTopic,
)
from dledger_py.broker.state.commands.transactions import (
    CheckedTransactions,
    EndTransaction,
    Verdict,
)
from dledger_py.broker.state.effects import (
    BeginQueues,
    DropEntries,
    DropQueues,
    DueTimeAdvanced,
    Effect,
    GroupsChanged,
    IndexMessages,
    OffsetsReset,
    QueueFreed,
    TopicsChanged,
    TrimQueues,
)
from dledger_py.broker.state.groups import GroupConfig, standard_groups
from dledger_py.broker.state.handles import PopHandle, PopId
from dledger_py.broker.state.lease_requests import LeaseRequest, offsets_to_runs, runs_to_offsets
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.moves import Move
from dledger_py.broker.state.put_messages import Message, encode_put_messages
from dledger_py.broker.state.replies import Completed, Declined, Done, LocksGranted, Popped, Reason
from dledger_py.broker.state.topics import TopicConfig, standard_topics

SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))


@frozen
class Entry:
    position: int
    payload: bytes


@define
class ScriptRunner:
    """Runs script lines against a state machine and returns the replies and effects as text."""

    machine: ReplicatedState = field(factory=ReplicatedState)
    stamped_ms: int = 1000
    position: int = 0

    def run(self, line: str) -> Iterator[str]:
        verb, *words = line.split()
        act: Callable[..., Iterator[str]] = getattr(self, "do_" + verb.replace("-", "_"))
        yield from act(*words)

    def apply(self, command: Command) -> Iterator[str]:
        applied = self.machine.apply(self._entry(encode_command(command)))
        reply = applied.reply
        if isinstance(reply, Done):
            created = " created " + " ".join(reply.created) if reply.created else ""
            yield ("done" if reply.changed else "unchanged") + created
        elif isinstance(reply, LocksGranted):
            yield "owns " + (" ".join(f"{t}/{q}" for t, q in reply.queues) or "nothing")
        else:
            assert isinstance(reply, Declined)
            yield f"declined, {reply.reason.value}: {reply.detail}"
        yield from map(effect_line, applied.effects)

    def do_trim(self, end: str, *starts: str) -> Iterator[str]:
        """`trim index[@position] topic/queue=first …`"""
        index, _, position = end.partition("@")
        queues = []
        for start in starts:
            queue, _, first = start.rpartition("=")
            topic, _, queue_id = queue.rpartition("/")
            queues.append((topic, int(queue_id), int(first)))
        yield from self.apply(
            TrimLog(
                stamped_ms=self.stamped_ms,
                index=int(index),
                position=int(position or 0),
                queues=tuple(queues),
            )
        )

    def do_at(self, stamped_ms: str) -> Iterator[str]:
        self.stamped_ms = int(stamped_ms)
        yield from ()

    def do_initialise(self, cluster: str, broker: str) -> Iterator[str]:
        yield from self.apply(
            Initialise(
                stamped_ms=self.stamped_ms,
                topics=standard_topics(cluster, broker),
                groups=standard_groups(),
            )
        )

    def do_ensure_topics(self, *words: str) -> Iterator[str]:
        topics = tuple(
            TopicConfig(name=name, read_queues=int(queues), write_queues=int(queues))
            for name, _, queues in (word.partition(":") for word in words)
        )
        yield from self.apply(EnsureTopics(stamped_ms=self.stamped_ms, topics=topics))

    def do_put_topic(self, name: str, *words: str) -> Iterator[str]:
        changes = parse_changes(",".join(word for word in words if word[0] in "+-"))
        settings = {
            key: int(value)
            for key, value in (word.split("=") for word in words if word[0] not in "+-")
        }
        yield from self.apply(
            PutTopic(
                stamped_ms=self.stamped_ms,
                name=name,
                read_queues=settings.get("read", 4),
                write_queues=settings.get("write", 4),
                perm=settings.get("perm", 6),
                attribute_changes=changes,
            )
        )

    def do_delete_topic(self, name: str) -> Iterator[str]:
        yield from self.apply(DeleteTopic(stamped_ms=self.stamped_ms, name=name))

    def do_raise_level(self, level: str) -> Iterator[str]:
        yield from self.apply(RaiseFeatureLevel(stamped_ms=self.stamped_ms, level=int(level)))

    def do_ensure_groups(self, *names: str) -> Iterator[str]:
        groups = tuple(GroupConfig(name=name) for name in names)
        yield from self.apply(EnsureGroups(stamped_ms=self.stamped_ms, groups=groups))

    def do_put_group(self, name: str, *words: str) -> Iterator[str]:
        settings: dict[str, Any] = {k: int(v) for k, v in (word.split("=") for word in words)}
        config = evolve(GroupConfig(name=name), **settings)
        yield from self.apply(PutGroup(stamped_ms=self.stamped_ms, config=config))

    def do_delete_group(self, name: str, *words: str) -> Iterator[str]:
        clean = "clean" in words
        yield from self.apply(
            DeleteGroup(stamped_ms=self.stamped_ms, name=name, clean_offsets=clean)
        )

    def do_commit(self, group: str, *words: str) -> Iterator[str]:
        commits = []
        for word in words:
            queue, offset = word.split("=")
            topic, queue_id = queue.split("/")
            commits.append((group, topic, int(queue_id), int(offset)))
        yield from self.apply(CommitOffsets(stamped_ms=self.stamped_ms, commits=tuple(commits)))

    def do_reset(self, group: str, topic: str, *words: str) -> Iterator[str]:
        queues = _positions(words)
        yield from self.apply(
            ResetOffsets(stamped_ms=self.stamped_ms, group=group, topic=topic, queues=queues)
        )

    def do_end_resets(self, group: str, topic: str, *words: str) -> Iterator[str]:
        queues = _positions(words)
        yield from self.apply(
            EndResets(stamped_ms=self.stamped_ms, group=group, topic=topic, queues=queues)
        )

    def do_resets(self) -> Iterator[str]:
        yield f"{self.machine.resets.count} pending"
        for group, topic, queue_id, offset, stamped_ms in self.machine.resets.state():
            yield f"{group}: {topic}/{queue_id} to {offset} since {stamped_ms}"

    def do_lock(self, group: str, owner: str, *words: str) -> Iterator[str]:
        queues = tuple((t, int(q)) for t, q in (word.split("/") for word in words))
        yield from self.apply(
            LockQueues(stamped_ms=self.stamped_ms, group=group, owner=owner, queues=queues)
        )

    def do_unlock(self, group: str, owner: str, *words: str) -> Iterator[str]:
        queues = tuple((t, int(q)) for t, q in (word.split("/") for word in words))
        yield from self.apply(
            UnlockQueues(stamped_ms=self.stamped_ms, group=group, owner=owner, queues=queues)
        )

    def do_locks(self) -> Iterator[str]:
        """List all locks, with the time at which each owner last requested its lock."""
        for group, topic, queue_id, owner, renewed_ms in self.machine.locks.state():
            yield f"{group}: {topic}/{queue_id} {owner} since {renewed_ms}"

    def do_put(self, *words: str) -> Iterator[str]:
        messages = messages_of(words)
        yield from self._put(encode_put_messages(self.stamped_ms, messages), messages)

    def do_move(self, source: str, *words: str) -> Iterator[str]:
        """`move queue:first-next [times=soonest-latest] [seen=recalls] put …`"""
        at = words.index("put")
        settings = dict(word.split("=") for word in words[:at])
        queue, _, offsets = source.partition(":")
        topic, queue_id = queue.split("/")
        first, after = (int(number) for number in offsets.split("-"))
        soonest, latest = (int(number) for number in settings.get("times", "0-0").split("-"))
        move = Move(
            stamped_ms=self.stamped_ms,
            topic=topic,
            queue_id=int(queue_id),
            first_offset=first,
            next_offset=after,
            soonest_ms=soonest,
            latest_ms=latest,
            recalls_seen=int(settings.get("seen", 0)),
        )
        messages = messages_of(words[at + 1 :])
        yield from self._put(encode_move(move, messages), messages)

    def do_recall(self, topic: str, unique_id: str, deliver_ms: str) -> Iterator[str]:
        yield from self.apply(
            RecallMessage(
                stamped_ms=self.stamped_ms,
                topic=topic,
                unique_id=unique_id,
                deliver_ms=int(deliver_ms),
            )
        )

    def do_moves(self) -> Iterator[str]:
        moves = self.machine.moves
        for topic, queue_id, offset in moves.cursors():
            yield f"{topic}/{queue_id} moved up to {offset}"
        for number, topic, unique_id, deliver_ms in moves.legacy_recalls():
            yield f"recall {number}: {unique_id} of {topic}, which was for {deliver_ms}"
        for minute, latest, keys in moves.recall_hashes_by_minute.rows():
            yield f"{len(keys)} recalls for minute {minute}, the latest is number {latest}"
        yield f"delivered up to {moves.delivered_up_to_ms}"
        for position in self.machine.declined_puts.state():
            yield f"never put: what came at {position}"

    def _put(self, payload: bytes, messages: list[Message]) -> Iterator[str]:
        applied = self.machine.apply(self._entry(payload))
        if isinstance(applied.reply, Declined):
            yield f"declined, {applied.reply.reason.value}: {applied.reply.detail}"
            return
        assert isinstance(applied.reply, list)
        for message, reply in zip(messages, applied.reply, strict=True):
            queue = f"{message[0]}/{message[1]}"
            if isinstance(reply, Reason):
                yield f"declined {queue}, {reply.value}"
            else:
                yield f"stored {queue} offset {reply[0]} at {reply[1]}"
        yield from map(effect_line, applied.effects)

    def do_pop(self, group: str, *words: str) -> Iterator[str]:
        """`pop group queue:first-next[=offset,…] … [for=ms] [in-order] [attempt=id]`"""
        settings = dict(word.split("=") for word in words if word.startswith(("for=", "attempt=")))
        queues = [word for word in words if "/" in word]
        command = PopMessages(
            stamped_ms=self.stamped_ms,
            pops=(
                Pop(
                    group=group,
                    invisible_ms=int(settings.get("for", 60_000)),
                    ordered="in-order" in words,
                    attempt_id=settings.get("attempt", ""),
                    lease_requests=tuple(map(_lease, queues)),
                ),
            ),
        )
        applied = self.machine.apply(self._entry(encode_command(command)))
        assert isinstance(applied.reply, Popped)
        for lease_request, outcome in zip(
            command.pops[0].lease_requests, applied.reply.outcomes[0], strict=True
        ):
            queue = f"{lease_request.topic}/{lease_request.queue_id}"
            offsets = runs_to_offsets(lease_request.runs)
            if isinstance(outcome, Reason):
                yield f"declined {queue}, {outcome.value}"
            elif offsets:
                counts = f", counts {' '.join(map(str, outcome))}" if outcome else ""
                listed = ",".join(map(str, offsets))
                yield f"popped {queue} {listed} as {offsets[0]}@{self.stamped_ms}{counts}"
            else:
                yield f"passed {queue} up to {lease_request.next_offset}"
        yield from map(effect_line, applied.effects)

    def do_ack(self, group: str, queue: str, handle: str, offsets: str) -> Iterator[str]:
        """`ack group queue first@stamp offset,…`"""
        runs = offsets_to_runs(int(number) for number in offsets.split(","))
        ack = Ack(*_pop_key(group, queue), *_handle(handle), runs)
        yield from self._complete(
            AcknowledgeMessages(stamped_ms=self.stamped_ms, acks=(ack,), changes=())
        )

    def do_change(
        self, group: str, queue: str, handle: str, offset: str, invisible: str
    ) -> Iterator[str]:
        """`change group queue first@stamp offset for=ms`"""
        invisible_ms = int(invisible.removeprefix("for="))
        change = HandleChange(*_pop_key(group, queue), *_handle(handle), int(offset), invisible_ms)
        yield from self._complete(
            AcknowledgeMessages(stamped_ms=self.stamped_ms, acks=(), changes=(change,))
        )

    def do_expire(self, group: str, *words: str) -> Iterator[str]:
        """`expire group queue@first@stamp …`"""
        pops = []
        for word in words:
            queue, _, handle = word.partition("@")
            pops.append(PopHandle(*_pop_key(group, queue), *_handle(handle)))
        yield from self.apply(ExpirePops(stamped_ms=self.stamped_ms, pops=tuple(pops)))

    def _complete(self, command: AcknowledgeMessages) -> Iterator[str]:
        applied = self.machine.apply(self._entry(encode_command(command)))
        assert isinstance(applied.reply, Completed)
        if command.acks:
            yield f"acked {applied.reply.acked}"
        for change, outcome in zip(command.changes, applied.reply.changed, strict=True):
            new = outcome.value if isinstance(outcome, Reason) else f"{change[5]}@{outcome}"
            yield f"changed to {new}"
        yield from map(effect_line, applied.effects)

    def do_redeliver(self, group: str, queue: str, *words: str) -> Iterator[str]:
        """`redeliver group queue first@stamp=offset,… … put …`, with the offsets in flight."""
        at = words.index("put")
        key = _pop_key(group, queue)
        found = self.machine.pops.get(key)
        expired = []
        for word in words[:at]:
            handle, _, offsets = word.partition("=")
            checkpoint = found.checkpoints.get(_handle(handle)) if found else None
            numbers = [
                checkpoint.offsets.index(int(number)) if checkpoint else 0
                for number in offsets.split(",")
            ]
            expired.append((*_handle(handle), sum(1 << number for number in numbers)))
        due = DueMessages(
            stamped_ms=self.stamped_ms,
            group=group,
            topic=key[1],
            queue_id=key[2],
            checkpoints=tuple(expired),
        )
        messages = messages_of(words[at + 1 :])
        applied = self.machine.apply(self._entry(encode_redelivery(due, messages)))
        if isinstance(applied.reply, Declined):
            yield f"declined, {applied.reply.reason.value}: {applied.reply.detail}"
        else:
            yield "redelivered"
        yield from map(effect_line, applied.effects)

    def do_in_flight(self) -> Iterator[str]:
        """List all messages in flight, with the group's offset in each queue."""
        for (group, topic, queue_id), queue in sorted(
            self.machine.pops.queues(), key=lambda item: item[0]
        ):
            progress = self.machine.offsets.get(group, topic, queue_id)
            yield f"{group} of {topic}/{queue_id} is at {progress}, pops from {queue.next_offset}"
            for (first, pop_ms), checkpoint in sorted(
                queue.checkpoints.items(), key=lambda i: i[0]
            ):
                offsets = ",".join(map(str, checkpoint.in_flight()))
                yield f"  {first}@{pop_ms}: {offsets} until {checkpoint.until_ms}"
            for offset, held in queue.order.held.items():
                until = f"until {held.until_ms}, {held.count} before"
                yield f"  in order {offset}@{held.pop_ms} {until}"
        yield f"{self.machine.pops.count} checkpoints"
        for position in self.machine.declined_puts.state():
            yield f"never put: what came at {position}"

    def do_request_mode(self, topic: str, group: str, mode: str, shared: str) -> Iterator[str]:
        yield from self.apply(
            SetRequestMode(
                stamped_ms=self.stamped_ms,
                topic=topic,
                group=group,
                mode=mode,
                pop_share_queues=int(shared),
            )
        )

    def do_request_modes(self) -> Iterator[str]:
        for topic, group, mode, shared in self.machine.request_modes.state():
            yield f"{group} of {topic}: {mode}, {shared} shared"
        if not self.machine.request_modes.state():
            yield "no modes"

    def do_commit_half(self, position: str, queue: str) -> Iterator[str]:
        """`commit-half 66 orders/0` commits the half message at log position 66 to `orders/0`."""
        yield from self._end_half(Verdict.COMMITTED, position, queue)

    def do_roll_back_half(self, position: str) -> Iterator[str]:
        yield from self._end_half(Verdict.ROLLED_BACK, position)

    def do_expire_half(self, position: str, queue: str) -> Iterator[str]:
        yield from self._end_half(Verdict.EXPIRED, position, queue)

    def do_check_halves(self, *positions: str) -> Iterator[str]:
        yield from self.apply(
            CheckedTransactions(stamped_ms=self.stamped_ms, halves=tuple(map(int, positions)))
        )

    def do_halves(self) -> Iterator[str]:
        """List all pending half messages."""
        for (
            position,
            offset,
            size,
            stored_ms,
            checks,
            checked_ms,
        ) in self.machine.transactions.state():
            checked = f", checked {checks} times, last at {checked_ms}" if checks else ""
            yield f"at {position}+{size}: offset {offset}, stored at {stored_ms}{checked}"
        if not len(self.machine.transactions):
            yield "no halves"
        yield f"needed from {min(dict(self.machine.transactions.newest_first()), default=None)}"

    def _end_half(self, verdict: Verdict, position: str, queue: str = "") -> Iterator[str]:
        put = b""
        if queue:
            topic, queue_id = queue.split("/")
            put = encode_put_messages(self.stamped_ms, [(topic, int(queue_id), 0, bytes(100))])
        yield from self.apply(
            EndTransaction(
                stamped_ms=self.stamped_ms, half_position=int(position), verdict=verdict, put=put
            )
        )

    def do_topics(self) -> Iterator[str]:
        version = self.machine.topics.data_version
        yield f"topics, version {version.counter} of {version.timestamp_ms}"
        for topic in self.machine.topics:
            attributes = "".join(f" {key}={value}" for key, value in topic.attributes)
            queues = f"{topic.read_queues}/{topic.write_queues}"
            yield f"  {topic.name} {queues} perm {topic.perm}{attributes}"

    def do_groups(self) -> Iterator[str]:
        version = self.machine.groups.data_version
        yield f"groups, version {version.counter} of {version.timestamp_ms}"
        for group in self.machine.groups:
            yield f"  {group.name} retries {group.retry_max_times} in {group.retry_queues}"

    def do_queues(self, *topics: str) -> Iterator[str]:
        for topic in topics:
            for queue_id in self.machine.queues.queue_ids(topic):
                first = self.machine.queues.min_offset(topic, queue_id)
                after = self.machine.queues.next_offset(topic, queue_id)
                newest = self.machine.queues.last_stored_ms(topic, queue_id)
                yield f"{topic}/{queue_id} {first}..{after}, newest of {newest}"
        queues = self.machine.queues
        yield f"{queues.messages_total} messages, {queues.bytes_total} bytes"

    def do_offsets(self) -> Iterator[str]:
        offsets = self.machine.offsets
        for group in offsets.groups():
            for topic in offsets.topics_of(group):
                line = " ".join(
                    f"{q}={o}" for q, o in sorted(offsets.of_topic(group, topic).items())
                )
                yield f"{group} of {topic}: {line}"
        if not offsets.groups():
            yield "no offsets"

    def _entry(self, payload: bytes) -> Entry:
        entry = Entry(self.position, payload)
        self.position += len(payload)
        return entry


def messages_of(words: Sequence[str]) -> list[Message]:
    messages = []
    for word in words:
        rest, _, size = word.partition("*")
        queue, _, code = rest.partition(":")
        topic, queue_id = queue.split("/")
        messages.append((topic, int(queue_id), int(code or 0), bytes(int(size or 100))))
    return messages


def effect_line(effect: Effect) -> str:
    name = type(effect).__name__
    match effect:
        case IndexMessages():
            units = " ".join(
                f"{position}+{size}#{code}"
                for position, size, code in UNIT.iter_unpack(effect.units)
            )
            return f"> {name} {effect.topic}/{effect.queue_id} from {effect.first_offset}: {units}"
        case DropQueues():
            return f"> {name} {effect.topic}"
        case BeginQueues():
            return f"> {name} " + " ".join(f"{effect.topic}/{q} at {at}" for q, at in effect.queues)
        case TrimQueues():
            return f"> {name} " + " ".join(f"{t}/{q} from {first}" for t, q, first in effect.queues)
        case DropEntries():
            return f"> {name} up to {effect.index}"
        case TopicsChanged():
            return f"> {name} {' '.join(effect.topics)}"
        case GroupsChanged():
            return f"> {name} {' '.join(effect.groups)}"
        case OffsetsReset():
            return f"> {name} {effect.group} {effect.topic}"
        case DueTimeAdvanced() | QueueFreed():
            return f"> {name} {effect.group} {effect.topic}/{effect.queue_id}"


def _lease(word: str) -> LeaseRequest:
    queue, _, rest = word.partition(":")
    offset_range, _, offsets = rest.partition("=")
    topic, _, queue_id = queue.rpartition("/")
    first, following = offset_range.split("-")
    return LeaseRequest(
        topic=topic,
        queue_id=int(queue_id),
        first_offset=int(first),
        next_offset=int(following),
        runs=offsets_to_runs(int(number) for number in offsets.split(",")) if offsets else (),
    )


def _pop_key(group: str, queue: str) -> tuple[str, str, int]:
    topic, _, queue_id = queue.rpartition("/")
    return group, topic, int(queue_id)


def _handle(word: str) -> PopId:
    first, _, pop_ms = word.partition("@")
    return PopId(int(first), int(pop_ms))


def _positions(words: tuple[str, ...]) -> tuple[tuple[int, int], ...]:
    return tuple((int(queue), int(offset)) for queue, offset in (w.split("=") for w in words))


def played(script: str) -> str:
    """Run the script and return it with its actual results as the expected output."""
    runner = ScriptRunner()
    blocks = []
    for block in script.strip().split("\n\n"):
        commands = block.split("\n---")[0].splitlines()
        lines = [line for command in commands if command[0] != "#" for line in runner.run(command)]
        blocks.append("\n".join([*commands, "---", *lines] if lines else commands))
    return "\n\n".join(blocks) + "\n"


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path) -> None:
    expected = path.read_text()

    actual = played(expected)
    if actual != expected and os.environ.get("REWRITE"):
        path.write_text(actual)

    assert expected == actual


def test_the_scripts_directory_is_not_empty() -> None:
    assert len(SCRIPTS) >= 5
