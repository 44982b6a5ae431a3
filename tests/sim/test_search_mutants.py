"""Tests that the model of the generated search notices planted bugs."""

import random

import pytest
from attrs import evolve

from chaos.sim.mutants.mutant import apply_patches
from chaos.sim.search.planted.bugs import BUGS
from chaos.sim.search.planted.planting import planted
from chaos.sim.search.run import run
from chaos.sim.search.story import Story
from dledger_py.broker.clients.tags_in_force import TagsInForce
from dledger_py.broker.consume import own_subscriptions
from dledger_py.broker.consume.stranded_retries import StrandedRetries
from dledger_py.broker.pop import selection
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.state import pop_resets
from dledger_py.broker.state.commands import locks
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.locks import Locks
from dledger_py.broker.state.snapshot_sections import SECTIONS, SectionKind
from dledger_py.client.produce import merged_sends, queue_choice
from dledger_py.monitoring.succession import Succession
from dledger_py.worker import periodic

NO_PURGED_POPS = evolve(SECTIONS[SectionKind.PURGED_POPS], capture=lambda _state: [])
BUSY_KEY = """
    0 Layout
    0 Send name=m key=k1 count=2
    0 Send name=n key=k2
    1 Consume name=slow kind={} work_s=15 concurrency=4
"""
PERIODIC = "group=periodic-report kind=periodic topics=periodic-report"


async def always(*_args, **_options):
    return True


async def never(*_args, **_options):
    return False


MUTANTS = {
    "a late tick is skipped": (
        (periodic, "was_sent", always),
        "loss",
        f"""
        0 Layout has_rare_ticks=True
        0 Consume name=early {PERIODIC} for_s=5
        50 Consume name=late {PERIODIC}
        """,
    ),
    "a late request repeats a tick": (
        (periodic, "was_sent", never),
        "copy",
        f"""
        0 Layout has_rare_ticks=True
        0 Consume name=healthy {PERIODIC}
        30 BadLink source=isolated target=broker-a for_s=32
        31 Consume name=isolated {PERIODIC}
        70 Dledger line='admin consumerProgress -g periodic-report'
        """,
    ),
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
        # Other pops wait for the push consumer anyway, but this one precedes its registration.
        BUSY_KEY.format("ordered-push") + "2 Consume name=other kind=ordered-grpc",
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
        (selection, "needs_handover", lambda *_args: False),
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
    "a key has no fixed queue": (
        (queue_choice, "by_key", lambda queues, _key: random.choice(queues)),
        "move",
        "0 Layout\n0 Send name=m key=k1 count=8 every_s=0.1",
    ),
    "concurrent sends of a key are retried independently": (
        (merged_sends, "is_deferred", lambda _send: True),
        "stored order",
        """
        0 Layout
        0 Send name=first
        1 Outage target=broker-a
        1.1 Send name=m key=k1 count=8 concurrently=True
        """,
    ),
    "a repeated send is stored again": (
        (BrokerConfig, "deduplicates", False),
        "copy",
        """
        0 Layout
        0 Send name=first
        1 Mishap sender=p1 for_s=3
        1.1 Send name=m
        """,
    ),
    "a site that is shown as ready cannot be promoted": (
        (Succession, "promotion_objection", lambda *_args: "a planted objection"),
        "ready",
        """
        0 Layout standbys=1
        0 Dledger line='admin addMember -m n5 -a 10.0.0.6:10912 -b broker-a --site west'
        9 Outage target=broker-a/n0 for_s=30
        15 Dledger line='site promote west --accept-data-loss'
        """,
    ),
    "a push consumer skips what another one wants": (
        (own_subscriptions, "reserved_by_filters", lambda *_args: None),
        "count",
        """
        0 Layout
        0 Send name=first tag=a
        1 Consume name=old kind=push tags=a
        1 Consume name=new kind=push tags=a,b
        8 Send name=later tag=b,b,a count=9
        """,
    ),
    "the tag of an absent consumer is forgotten": (
        (TagsInForce, "entries", lambda *_args: {}),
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


DEAD_LETTERS = """
    0 Layout groups=2 has_short_routes=True
    0 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
    1 Send name=m key=k1,k2,k3 count=3
    2 Consume name=strict kind=keyed-pop fails=all failure=reject
"""
AUDIT = "3 Consume name=audit group=audit topics=%DLQ%billing"

STORIES = {
    "050e6da8": (
        "resend",
        DEAD_LETTERS + "3 Dledger line='admin resizeTopic -t Orders -w 2 --route-wait 8s'",
    ),
    "d391b60e": ("empty", DEAD_LETTERS + AUDIT),
    "9f1437d6": ("refusal", f"{DEAD_LETTERS}{AUDIT} fails=all failure=reject"),
    "418f94ce": (
        "retirement",
        "0 Layout groups=2\n0 Dledger line='admin retireBrokerGroup -b broker-b --route-wait 1s'",
    ),
    "3e340a9d": (
        "members",
        """
        0 Layout members=3 has_spare=True
        0 Dledger line='admin addMember -m n3 -a 10.0.0.4:10912 -b broker-a --learner'
        14 Dledger line='admin replaceMember -m n3 -b broker-a --force'
        """,
    ),
    "f6586d3f": (
        "phantom",
        """
        0 Layout groups=2
        0 Send name=first count=4
        1 Consume name=c
        2 Mishap sender=p1 for_s=3
        2.1 Send name=m delay_s=8 recall_after_s=3
        """,
    ),
    "3931953c": (
        "dropped",
        """
        0 Layout groups=2
        0 Send name=m count=4
        2 Outage target=broker-b for_s=4
        3 Dledger line='admin deleteTopic -t Orders --force'
        4 Dledger line='admin updateTopic -t Orders --force'
        """,
    ),
    "09743507": (
        "resend",
        """
        0 Layout
        0 Send name=m
        1 Consume name=c for_s=1 fails=all failure=reject
        4 Dledger line='admin unsubscribeGroup -g billing -t Orders --force'
        5 Dledger line='admin resendDeadLetters -g billing --all'
        """,
    ),
    "6b55b856": (
        "order",
        """
        0 Layout has_short_routes=True
        0 Dledger line='admin updateTopic -t Orders -w 2 -r 2'
        1 Send name=m key=k1,k2,k3 count=6
        3 Dledger line='admin resizeTopic -t Orders -w 1 --route-wait 8s'
        20 Send name=n key=k1,k2,k3 count=6
        21 Consume name=late kind=keyed-pop work_s=1
        """,
    ),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("commit", STORIES)
def test_a_rule_notices_an_undone_fix(commit: str) -> None:
    rule, text = STORIES[commit]
    (bug,) = (bug for bug in BUGS if bug.commit == commit)
    story = Story.parse(text)

    with planted(BUGS) as reached:
        assert not run(story).violation
    assert bug in reached
    with planted(BUGS, active=bug):
        assert run(story).rule == rule
