"""The rule tables are complete."""

from dledger_py.raft.roles import ROLES
from dledger_py.raft.rules import RULES, STALE
from dledger_py.raft.types import MESSAGES


def test_every_role_has_one_rule_for_every_message() -> None:
    wanted = {(role, message) for role in ROLES for message in MESSAGES}

    assert wanted == set(RULES)


def test_stale_term_is_handled_for_every_message_type() -> None:
    assert set(MESSAGES) == set(STALE)
