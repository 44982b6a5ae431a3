"""Tests how the scenario `sites` reads the runbook, draws failures and excuses losses."""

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
from chaos.sites import failures, fork, runbook
from chaos.sites.network import CLIENTS, MAIN, OPERATOR, WEST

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
        ("repeated", [LINK_CUT, SENT, RESENT], [LINK_CUT, SENT, RESENT, LATER]),
        ("extra_gaps", [STORED, RESENT], [STORED, RESENT, LATER]),
        ("keys_overtaken", [FIRST, THIRD, FIRST], [THIRD, FIRST]),
    ],
)
def test_a_promotion_excuses_only_the_operations_in_doubt(checker, allowed, forbidden):
    def failing(events):
        history = History(events)
        findings = [*fork.message_findings(history), *fork.feature_findings(history)]
        findings += ["not_resent" for _ in fork.not_resent(history, {})]
        return {finding.partition(":")[0] for finding in findings}

    assert checker not in failing(allowed)
    assert checker in failing(forbidden)


def test_a_mirrored_step_exchanges_the_sites_and_uses_another_file():
    step = runbook.mirrored(runbook.Command("dledger site export main lost.jsonl"))

    assert step == runbook.Command("dledger site export west lost-at-west.jsonl")


def test_a_seed_determines_its_failure():
    assert failures.draw(1) == failures.draw(1) != failures.draw(2)


def test_the_parties_see_every_server_of_the_old_site_differently_in_some_failure():
    drawn = [failures.draw(seed) for seed in range(500)]

    for server in failures.SERVERS[MAIN]:
        views = {
            tuple(bool(failure.reached(party, [server])) for party in (OPERATOR, CLIENTS, WEST))
            for failure in drawn
        }
        assert len(views) == 8, server


@pytest.mark.parametrize(
    "open_path, is_noticed",
    [
        (None, False),
        ((OPERATOR, "n1"), True),
        ((OPERATOR, "namesrv-main"), True),
        ((WEST, "namesrv-main"), True),
        ((MAIN, "namesrv-west"), True),
        ((CLIENTS, "namesrv-main"), False),
    ],
)
def test_the_old_site_must_stop_if_the_news_has_a_path_to_it(open_path, is_noticed):
    unreachable = failures.NAMED["disaster"].unreachable - {open_path}

    assert failures.Failure(unreachable=unreachable).is_noticed == is_noticed
