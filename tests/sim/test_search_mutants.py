"""Tests that the model of the generated search notices planted bugs."""

import pytest
from attrs import evolve

from chaos.sim.mutants.mutant import apply_patches
from chaos.sim.search.run import run
from chaos.sim.search.story import Story
from dledger_py.broker.clients.tags_in_force import TagsInForce
from dledger_py.broker.consume.stranded_retries import StrandedRetries
from dledger_py.broker.pop import handovers, selection
from dledger_py.broker.state import pop_resets
from dledger_py.broker.state.commands import locks
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.locks import Locks
from dledger_py.broker.state.snapshot_sections import SECTIONS, SectionKind

NO_PURGED_POPS = evolve(SECTIONS[SectionKind.PURGED_POPS], capture=lambda _state: [])
BUSY_KEY = """
    0 Layout
    0 Send name=m key=k1 count=2
    0 Send name=n key=k2
    1 Consume name=slow kind={} work_s=15 concurrency=4
"""

MUTANTS = {
    "a reset ends ordered leases": (
        (pop_resets, "KEPT_LEASES", HIGHEST + 1),
        "overlap",
        BUSY_KEY.format("keyed-pop")
        + """
        2 Consume name=other kind=keyed-pop
        3 Dledger line='admin resetOffsetByTime -g billing -t Orders -s 0'
        """,
    ),
    "a lock ignores ordered leases": (
        (locks, "may_lock", lambda *_args: True),
        "overlap",
        BUSY_KEY.format("keyed-pop") + "2 Consume name=other kind=ordered-push\n12 Send name=later",
    ),
    "an ordered pop ignores locks": (
        (Locks, "get", lambda *_args: None),
        "overlap",
        BUSY_KEY.format("ordered-push") + "2 Consume name=other kind=keyed-pop",
    ),
    "a resent dead letter runs beside its key": (
        (selection, "running_keys", lambda *_args: None),
        "overlap",
        """
        0 Layout
        0 Send name=dead key=k1
        1 Consume name=strict kind=keyed-pop for_s=1 fails=all failure=reject
        3 Consume name=slow kind=keyed-pop work_s=15 concurrency=4
        4 Send name=busy key=k1
        5 Dledger line='admin resendDeadLetters -g billing --all'
        """,
    ),
    "a waiting retry blocks another kind of pop": (
        (handovers, "MODE_CHANGES", HIGHEST + 1),
        "stall",
        """
        0 Layout
        0 Send name=failing key=k1
        1 Consume name=old kind=ordered-pop for_s=1 fails=all retry_after_s=90
        3 Consume name=new
        4 Send name=healthy key=k1
        """,
    ),
    "retries stay in the retry topic of the other kind of consumer": (
        (StrandedRetries, "_stranded_queues", lambda _self: ()),
        "leftover",
        """
        0 Layout
        0 Send name=m
        1 Consume name=old kind=push for_s=1 fails=all retry_after_s=5
        3 Consume name=new
        """,
    ),
    "a snapshot omits which leases were purged": (
        (SECTIONS, SectionKind.PURGED_POPS, NO_PURGED_POPS),
        "crash",
        BUSY_KEY.format("keyed-pop")
        + """
        2 Dledger line='admin purgeQueue -g billing -t Orders --force'
        3 Send name=later
        """,
    ),
    "the tag of an absent consumer is forgotten": (
        (TagsInForce, "of", lambda *_args: {}),
        "count",
        """
        0 Layout
        0 Send name=first tag=a
        1 Consume name=absent tags=a for_s=1
        4 Consume name=present tags=b
        5 Send name=waiting tag=a key=k1
        6 Send name=own tag=b key=k1
        """,
    ),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_story_fails_only_with_its_planted_bug(name: str) -> None:
    patch, rule, text = MUTANTS[name]
    story = Story.parse(text)

    assert not run(story).violation
    with apply_patches((patch,)):
        assert run(story).rule == rule
