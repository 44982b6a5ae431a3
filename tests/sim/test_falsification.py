"""Tests that the model of the generated search notices falsified histories."""

import re
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from chaos.sim.search.falsification.forgeries import KINDS
from chaos.sim.search.falsification.verdicts import Tally, Verdict, falsify
from chaos.sim.search.model import rules
from chaos.sim.search.model.cases import Rule
from chaos.sim.search.model.excuses.excuse import Excuse
from chaos.sim.search.run import run
from chaos.sim.search.story import Story

GENERATED_STORIES = Path(__file__).with_name("generated_stories")

ORDERED_PAIR = """
    0 Layout
    0 Send name=m key=k1 count=2
    1 Consume name=c kind=keyed-pop
    40 Dledger line='admin consumerProgress -g billing'
"""

UNRELATED_CAUSES = {
    "a dry run of a purge": """
        0 Layout
        0 Send name=first
        1 Consume name=c
        2 Send name=m delay_s=8
        3 Dledger line='admin purgeQueue -g billing -t Orders --scheduled --dry-run'
        50 Dledger line='admin consumerProgress -g billing'
    """,
    "a purge of scheduled messages after the delivery": """
        0 Layout
        0 Send name=first
        1 Consume name=c
        1 Consume name=d group=shipping
        2 Send name=m delay_s=1
        9 Dledger line='admin purgeQueue -g shipping -t Orders --scheduled --force'
        50 Dledger line='admin consumerProgress -g billing'
    """,
    "a deletion of the group before the send": """
        0 Layout
        0 Send name=first
        1 Consume name=old for_s=1
        4 Dledger line='admin deleteSubGroup -g billing -r true --force'
        5 Consume name=c
        42 Send name=m
        80 Dledger line='admin consumerProgress -g billing'
    """,
    "an outage after the confirmation": """
        0 Layout
        0 Send name=m key=k1 count=2
        1 Consume name=c kind=keyed-pop
        2 Outage target=broker-a for_s=20
        40 Dledger line='admin consumerProgress -g billing'
    """,
    "an outage before the delivery": """
        0 Layout
        0 Send name=m key=k1 count=2
        1 Outage target=broker-a for_s=20
        2 Consume name=c kind=ordered-worker lease_s=4
        60 Dledger line='admin consumerProgress -g billing'
    """,
    "a change of the kind of consumer after the commit": """
        0 Layout
        0 Send name=m key=k1 count=2
        1 Consume name=old kind=ordered-push for_s=1
        1.5 Consume name=c kind=keyed-pop
        40 Dledger line='admin consumerProgress -g billing'
    """,
}


def verdicts_on(text: str) -> list[Verdict]:
    result = run(Story.parse(text))
    assert not result.violation
    return list(falsify(result.history, Random(0)))


def test_the_model_notices_nine_in_ten_forgeries_of_generated_stories() -> None:
    """The stories are saved, because the share of so few varies too much. The soak draws more."""
    stories = (path.read_text() for path in sorted(GENERATED_STORIES.iterdir()))

    tally = Tally([verdict for text in stories for verdict in verdicts_on(text)])

    assert tally.is_strict, "\n".join(tally.lines())


def test_the_search_reports_the_share_of_each_kind() -> None:
    command = [sys.executable, "-m", "chaos.sim.search", "--seed=88", "--falsify"]

    output = subprocess.run(command, stdout=subprocess.PIPE, text=True).stdout

    assert [kind.__name__ for kind in KINDS] == re.findall(r"(\w+): the model noticed", output)


@pytest.mark.parametrize("cause", UNRELATED_CAUSES)
def test_an_unrelated_cause_excuses_nothing(cause: str) -> None:
    verdicts = verdicts_on(UNRELATED_CAUSES[cause])

    own = [v for v in verdicts if v.subject.startswith("m") and v.subject.endswith("billing")]
    assert {"erased", "repeated"} <= {verdict.kind for verdict in own}
    assert [] == [verdict for verdict in own if verdict.outcome != "noticed"]


def test_a_model_that_excuses_everything_notices_nothing(monkeypatch) -> None:
    def anything(_case) -> bool:
        return True

    assert Tally(verdicts_on(ORDERED_PAIR)).is_strict
    monkeypatch.setattr(rules, "EXCUSES", (Excuse(tuple(Rule), anything),))

    tally = Tally(verdicts_on(ORDERED_PAIR))

    assert not tally.is_strict
    assert {("missed", ("anything",))} == {(v.outcome, v.excuses) for v in tally.verdicts}


def test_a_forgery_that_a_command_was_meant_to_cause_does_not_count() -> None:
    replay = "5 Dledger line='admin resetOffsetByTime -g billing -t Orders -s 0'"
    purge = "9 Dledger line='admin purgeQueue -g billing -t Orders --force'"

    verdicts = verdicts_on(f"{ORDERED_PAIR}\n{replay}\n{purge}")

    own = [verdict for verdict in verdicts if verdict.subject.startswith("m")]
    assert {("erased", "meant"), ("repeated", "meant")} == {(v.kind, v.outcome) for v in own}


@pytest.mark.parametrize("kind", ["push", "ordered-push", "pop", "ordered-worker"])
def test_an_acknowledgement_is_confirmed_only_when_the_broker_has_it(kind: str) -> None:
    story = Story.parse(f"""
        0 Layout
        0 Send name=m key=k1
        1 Consume name=c kind={kind} work_s=3
        3.5 Outage target=broker-a for_s=2
        20 Dledger line='admin consumerProgress -g billing'
    """)

    history = run(story).history

    (outage,), first = history.faults, history.runs[0]
    assert outage.began_s < first.ended_s < outage.ended_s
    assert outage.ended_s < first.confirmed_s < history.ending_s


def test_an_acknowledgement_after_the_lease_confirms_nothing() -> None:
    story = Story.parse("""
        0 Layout
        0 Send name=m
        1 Consume name=c kind=grpc lease_s=10 work_s=12
        14 Dledger line='admin consumerProgress -g billing'
    """)

    late, repeat = (r for r in run(story).history.runs if r.message == "m")

    assert (late.outcome, late.is_confirmed, repeat.is_confirmed) == ("ack", False, True)
