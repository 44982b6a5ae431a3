"""Backlogs that are never consumed, and the check of what the leader gives up for room.

- W51: With `keep_unfinished`, a trim deletes no unhandled dead letter of a topic without a rule. It
  deletes another unconsumed message of such a topic only if the consumer group has neither popped
  nor committed, and the log has not lost entries, for `abandoned_after_s`.

The check covers every consumer group. It keeps its own record of their
use, and does not read the broker's.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from random import Random

import trio
from attrs import define, field

from chaos.sim.mutants.planted_bug import Patch
from chaos.sim.nodes.clients import Clients
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.members import Member
from chaos.sim.nodes.scale import ABANDONED_AFTER_S
from dledger_py.broker.state import names
from dledger_py.broker.state.codec import decode_command
from dledger_py.broker.state.commands.offsets import CommitOffsets
from dledger_py.broker.state.commands.pops import PopMessages
from dledger_py.broker.state.commands.trims import TrimMessages
from dledger_py.broker.state.feature_level import LOWEST_SERVED
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.retention_rules import can_have_rule, rule_sources
from dledger_py.client.transport.connection import Connection
from dledger_py.ledger.machine import Applied, Committed, is_loss_command
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.offset_ranges import outside
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic

GONE, STALLED = "sim-gone", "sim-stalled"
"""The first group never returns. The second keeps committing an offset that does not advance."""
OWN_TOPIC, SHARED_TOPIC = "SimAbandoned", "SimStalled"
BODY_BYTES = {OWN_TOPIC: 12_000, SHARED_TOPIC: 4000, names.dead_letter_topic_name(GONE): 500}
"""The message size of each topic. A backlog is given up only if it is large enough to help."""

INTERVAL_S = 0.3
EVERY_GROUP = ""

Need = tuple[str | None, str, int, int]
"""(group, topic, queue id, first stored offset that is needed). A dead letter has no group."""


@define(eq=False)
class Backlogs:
    """The client that builds the backlogs, and the observer of the applied entries."""

    clients: Clients
    members: Mapping[str, Member]
    random: Random
    fail: Callable[[Violation], None]
    given_up: set[Need] = field(factory=set)
    _uses: dict[str, set[tuple[int, int]]] = field(factory=lambda: defaultdict(set))
    """The log positions and times at which each group was used."""

    async def run(self) -> None:
        """Run the client until the others are stopped."""
        for work in (self._set_up, self._produce):
            await self.clients.keep_trying(work, tuple(self.members), self.random)

    async def _set_up(self, connection: Connection) -> None:
        for topic in BODY_BYTES:
            request = CreateTopic(topic=topic, read_queue_nums=1, write_queue_nums=1, perm=6)
            await connection.call(request)
        for group, topic in ((GONE, OWN_TOPIC), (GONE, SHARED_TOPIC), (STALLED, SHARED_TOPIC)):
            await connection.call(CreateGroup(), encode_body(GroupConfig(group_name=group)))
            await connection.call(_commit(group, topic))

    async def _produce(self, connection: Connection) -> None:
        while not self.clients.stopped:
            await trio.sleep(self.random.expovariate(1 / INTERVAL_S))
            if self.random.random() < INTERVAL_S:  # This happens about once per second.
                await connection.call(_commit(STALLED, SHARED_TOPIC))
            topic = self.random.choice(list(BODY_BYTES))
            request = SendMessage(producer_group=GONE, topic=topic, queue_id=0)
            await connection.call(request, bytes(BODY_BYTES[topic]))

    def observer(self) -> Patch:
        """Return a patch that checks the entries as the members apply them."""
        apply = ReplicatedState.apply

        def apply_and_check(state: ReplicatedState, entry: Committed) -> Applied:
            if is_loss_command(entry.payload) or not self._is_checked(state):
                return apply(state, entry)
            command = decode_command(entry.payload)
            for group in _groups_used_by(command, state):
                self._uses[group].add((entry.position, command.stamped_ms))
            needs = list(_needs(state)) if isinstance(command, TrimMessages) else []
            applied = apply(state, entry)
            for need in needs:
                if _first_stored(state, *need[1:]) != need[3]:
                    self._check_loss(need, entry.position, command.stamped_ms)
            return applied

        return ReplicatedState, "apply", apply_and_check

    def _is_checked(self, state: ReplicatedState) -> bool:
        brokers = (member.broker for member in self.members.values() if member.broker)
        is_member = any(broker.context.state is state for broker in brokers)
        return is_member and state.feature_level.has(LOWEST_SERVED)

    def _check_loss(self, need: Need, position: int, now_ms: int) -> None:
        group, topic, queue_id, offset = need
        loss = f"W51: offset {offset} of {topic}/{queue_id} was deleted"
        if group is None:
            self.fail(Violation(f"{loss}, although it is a dead letter"))
            return
        for used_position, used_ms in sorted(self._uses[group] | self._uses[EVERY_GROUP]):
            if used_position < position and 0 <= now_ms - used_ms < ABANDONED_AFTER_S * 1000:
                self.fail(Violation(f"{loss} only {now_ms - used_ms} ms after {group} was used"))
        self.given_up.add(need)


def _commit(group: str, topic: str) -> UpdateConsumerOffset:
    return UpdateConsumerOffset(consumer_group=group, topic=topic, queue_id=0, commit_offset=0)


def _groups_used_by(command: object, state: ReplicatedState) -> list[str]:
    if state.log_losses.is_gap_due:
        return [EVERY_GROUP]
    if isinstance(command, CommitOffsets):
        return [group for group, *_position in command.commits]
    return [pop.group for pop in command.pops] if isinstance(command, PopMessages) else []


def _needs(state: ReplicatedState) -> Iterator[Need]:
    """Yield the first unfinished message of each group in each queue to which no rule applies."""
    for topic, queue_id in state.queues.all():
        sources = [state.topics.get(source) for source in rule_sources(state, topic)]
        if not any(source and can_have_rule(source) for source in sources):
            continue
        if any(source and state.retention_rule(source.name) for source in sources):
            continue
        end = state.queues.next_offset(topic, queue_id)
        ranges: list[tuple[str | None, int, int]] = [
            (group, state.offsets.get(group, topic, queue_id) or 0, end)
            for group in state.subscribed_groups(topic)
            if group in state.groups
        ]
        if names.is_dead_letter_topic(topic):
            handled = state.dead_letter_marks.get(topic, queue_id).handled
            ranges += [(None, *unhandled) for unhandled in outside(handled, (0, end))]
        for group, start, stop in ranges:
            if (offset := _first_stored(state, topic, queue_id, start)) < stop:
                yield group, topic, queue_id, offset


def _first_stored(state: ReplicatedState, topic: str, queue_id: int, offset: int) -> int:
    """Return the first offset from `offset` on that the log or a chunk covers."""
    offset = max(offset, state.first_readable_offset(topic, queue_id))
    placed = state.archive.find(topic, queue_id, offset)
    first = placed[0].first_offset if placed else state.queues.min_offset(topic, queue_id)
    return state.queues.gaps(topic, queue_id).skip(max(offset, first))
