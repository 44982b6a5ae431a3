"""The rule tables are complete, and docs/internals/consensus.md matches them."""

from pathlib import Path

from dledger_py.raft.documentation import rule_table
from dledger_py.raft.roles import ROLES
from dledger_py.raft.rules import RULES, STALE
from dledger_py.raft.types import MESSAGES


def test_every_role_has_one_rule_for_every_message() -> None:
    wanted = {(role, message) for role in ROLES for message in MESSAGES}

    assert wanted == set(RULES)


def test_stale_term_is_handled_for_every_message_type() -> None:
    assert set(MESSAGES) == set(STALE)


def test_table_in_the_manual_is_up_to_date() -> None:
    page = (Path(__file__).parents[2] / "docs/internals/consensus.md").read_text()
    shown = page.split("<!-- rules -->\n")[1]

    assert rule_table() == shown
