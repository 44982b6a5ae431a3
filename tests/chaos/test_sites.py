"""Tests how the scenario `sites` reads the runbook, and which losses its checkers excuse."""

import pytest

from chaos.checkers import timers
from chaos.checkers.history import (
    Acknowledged,
    Consumed,
    Fault,
    History,
    Outcome,
    Received,
    Sent,
    Stored,
    Tried,
)
from chaos.sites import fork, runbook

LINK_CUT, SITE_CUT = (Fault(at_ns=0, what=w, nodes=()) for w in (fork.LINK_CUT, fork.SITE_CUT))
TIMER = Tried(at_ms=0, topic=timers.TOPIC, value="t", outcome=Outcome.DONE)
SENT = Sent(at_ns=0, producer="p", value="a")
ACK = Acknowledged(at_ns=0, producer="p", value="a", queue_id=0, offset=0)
RECEIVED = Received(at_ns=0, consumer="c", value="a", queue_id=0, offset=0)
STORED, RESENT, LATER = (Stored(value="a", queue_id=0, offset=n) for n in (0, 100, 200))
FIRST, THIRD = (Consumed(owner="o", queue_id=0, offset=n, key="k", number=n) for n in (0, 2))


@pytest.mark.parametrize(
    "title, expected",
    [
        (runbook.DRILL, "switch switch"),
        (runbook.DISASTER, "promote promote"),
        (runbook.WAY_BACK, "superseded export resend rejoin standby switch"),
    ],
)
def test_the_runbook_has_the_steps_that_the_scenario_relies_on(title, expected):
    steps = runbook.steps(title)
    words = [s.state if isinstance(s, runbook.Wait) else s.line.split()[2] for s in steps]

    assert expected.split() == [word for word in words if word != "status"]


@pytest.mark.parametrize(
    "checker, allowed, forbidden",
    [
        ("timers_lost", [LINK_CUT, TIMER, SITE_CUT], [TIMER, LINK_CUT, SITE_CUT]),
        ("timers_lost", [LINK_CUT, TIMER, SITE_CUT], [LINK_CUT, SITE_CUT, TIMER]),
        ("not_resent", [LINK_CUT, SITE_CUT], [LINK_CUT, TIMER, SITE_CUT]),
        ("lost", [LINK_CUT, ACK, SITE_CUT, RESENT], [LINK_CUT, ACK, SITE_CUT]),
        ("undone", [LINK_CUT, ACK, SITE_CUT, RESENT], [ACK, LINK_CUT, SITE_CUT, RESENT]),
        ("undone", [LINK_CUT, SITE_CUT, ACK, STORED], [LINK_CUT, SITE_CUT, ACK, RESENT]),
        ("skipped", [ACK, RECEIVED, STORED], [ACK, STORED]),
        ("stored_twice", [LINK_CUT, SENT, RESENT, LATER], [LINK_CUT, SENT, ACK, STORED, RESENT]),
        ("extra_gaps", [STORED, RESENT], [STORED, RESENT, LATER]),
        ("keys_overtaken", [FIRST, THIRD, FIRST], [THIRD, FIRST]),
    ],
)
def test_a_promotion_excuses_only_the_operations_in_doubt(checker, allowed, forbidden):
    def failing(events):
        return {finding.partition(":")[0] for finding in fork.findings(History(events), {})}

    assert checker not in failing(allowed)
    assert checker in failing(forbidden)
