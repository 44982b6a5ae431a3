"""Tests that `TrimMessages` checks what is needed at the moment when it is applied."""

import pytest
from attrs import evolve

from dledger_py.broker.state.archive import ChunkId, Span
from dledger_py.broker.state.commands.offsets import CommitOffsets
from dledger_py.broker.state.commands.topics_and_groups import DeleteTopic
from dledger_py.broker.state.commands.trims import QueueTrim, TrimMessages
from dledger_py.broker.state.effects import DropEntries
from tests.broker.state.archive_states import Group, chunk
from tests.broker.state.contents import state_digest

TRIM = TrimMessages(
    stamped_ms=1,
    rules_version=0,
    consumed=(("t", 0, 3),),
    chunks=(evolve(chunk(1, 5, 10), spans=(Span(0, 5, 10, 5, 5),)),),
    queues=(QueueTrim("t", 0, 0, 10, ((5, 10),)),),
    index=7,
    position=1,
)


def test_a_chunk_is_recorded_together_with_its_trim() -> None:
    group = Group()
    group.pop(0, 7, (5, 2))

    assert DropEntries(7) in group.apply(TRIM).effects
    assert 10 == group.state.queues.min_offset("t", 0)
    assert 5 == group.state.first_readable_offset("t", 0)
    assert 2 == group.state.pops.get(("g", "t", 0)).in_flight


@pytest.mark.parametrize(
    "change,detail",
    [
        (lambda group: group.pop(0, 7, (4, 3)), "pending"),
        (lambda group: group.put_topic("t", "reserve.time=1"), "rule has changed"),
        (
            lambda group: group.apply(CommitOffsets(stamped_ms=1, commits=(("g", "t", 1, 9),))),
            "earlier offset",
        ),
        (lambda group: group.apply(DeleteTopic(stamped_ms=1, name="t")), "does not exist"),
        (lambda group: group.apply(TRIM), "has been trimmed"),
    ],
    ids=["pop", "rule", "new group", "deletion", "repetition"],
)
def test_an_outdated_trim_changes_nothing(change, detail) -> None:
    group = Group()
    change(group)
    before = state_digest(group.state)

    assert detail in group.apply(TRIM).reply.detail
    assert before == state_digest(group.state)


@pytest.mark.parametrize("chunks", [(), (chunk(1, 5, 10),)], ids=["no chunk", "a chunk with gaps"])
def test_a_trim_is_declined_unless_its_chunks_contain_the_archived_ranges(chunks) -> None:
    assert "do not contain" in Group().apply(evolve(TRIM, chunks=chunks)).reply.detail


def test_a_chunk_is_not_dropped_if_one_of_its_messages_has_been_popped() -> None:
    group = Group()
    group.apply(TRIM)
    group.pop(5, 7, (6, 1))

    group.apply(TrimMessages(stamped_ms=1, rules_version=0, dropped=(ChunkId(1, 1),)))

    assert ChunkId(1, 1) in group.state.archive
