"""Tests for the commands that store definitions from another broker group."""

import pytest

from dledger_py.access.users import TABLE_BYTES_MAX, User
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.copies import AdoptDefinitions, ReplaceUsers, UserCopy
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.commands.settings import ChangeSettings
from dledger_py.broker.state.commands.topics_and_groups import DeleteGroup, EnsureGroups, PutGroup
from dledger_py.broker.state.commands.users import CreateUser, DeleteUser
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.replies import Reason
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.ledger.machine import AppliedPoint
from tests.broker.state.example_commands import Entry

THEIRS = UserCopy(User(name="x", encrypted_secret="theirs"), (("send", 5, 0),))
OURS = User(name="x", encrypted_secret="ours")
CUSTOM, DEFAULT = GroupConfig(name="x", retry_max_times=3), GroupConfig(name="x")
TIMES = (("user", "x", 7), ("group", "x", 7))
ADOPT = AdoptDefinitions(stamped_ms=99, users=(THEIRS,), groups=(CUSTOM,), times=TIMES)
ADOPT_DELETIONS = AdoptDefinitions(stamped_ms=99, times=TIMES)
AUTO_CREATE = EnsureGroups(stamped_ms=50, groups=(DEFAULT,))


def level(number):
    return RaiseFeatureLevel(stamped_ms=20, level=number)


def after(*commands):
    state = ReplicatedState()
    for command in commands:
        state.apply(Entry(0, encode_command(command)))
    return state


def times(state):
    return state.change_times.get("user", "x"), state.change_times.get("group", "x")


def test_a_new_group_adopts_definitions_with_their_quotas_and_times():
    state = after(level(8), AUTO_CREATE, ADOPT)

    assert (THEIRS.user, CUSTOM) == (state.users.get("x"), state.groups.get("x"))
    assert [("x", "send", 5, 0)] == list(state.user_quotas.rows())
    assert (7, 7) == times(state)


@pytest.mark.parametrize(
    "earlier",
    [
        (level(7), level(8)),
        (level(8), AdoptDefinitions(stamped_ms=30, is_last=True)),
        (
            level(8),
            DeleteUser(stamped_ms=30, name="x", by_super=True),
            DeleteGroup(stamped_ms=30, name="x"),
        ),
        (level(8), ADOPT_DELETIONS),
    ],
    ids=["upgraded", "finished", "deleted here", "deleted elsewhere"],
)
def test_nothing_is_adopted(earlier):
    state = after(*earlier, ADOPT)

    assert (None, None) == (state.users.get("x"), state.groups.get("x"))


@pytest.mark.parametrize("adoption", [ADOPT, ADOPT_DELETIONS])
@pytest.mark.parametrize("is_imported", [False, True])
def test_an_adoption_keeps_what_was_defined_here(adoption, is_imported):
    config = GroupConfig(name="x", retry_max_times=1)
    changes = (CreateUser(stamped_ms=30, user=OURS), PutGroup(stamped_ms=30, config=config))
    state = after(*((*changes, level(8)) if is_imported else (level(8), *changes)), adoption)

    assert (OURS, config) == (state.users.get("x"), state.groups.get("x"))
    assert ((None, None) if is_imported else (30, 30)) == times(state)


def test_the_time_of_a_deletion_is_not_attached_to_an_automatically_created_group():
    assert (7, None) == times(after(level(8), AUTO_CREATE, ADOPT_DELETIONS))


def test_a_snapshot_keeps_a_pending_adoption():
    point = AppliedPoint(index=1, term=1, position=0)

    assert (20, True) == restore_snapshot(encode_snapshot(after(level(8)), point))[0].adoption.row()


@pytest.mark.parametrize(
    ("known_ms", "secret", "reason"),
    [(None, "theirs", Reason.OUTDATED), (30, "s" * TABLE_BYTES_MAX, Reason.TABLE_FULL)],
    ids=["changed meanwhile", "too large"],
)
def test_a_repair_is_declined(known_ms, secret, reason):
    state = after(level(8), CreateUser(stamped_ms=30, user=OURS))
    copy = UserCopy(User(name="x", encrypted_secret=secret))
    command = ReplaceUsers(stamped_ms=40, known_times=(("x", known_ms),), users=(copy,))

    assert reason == command.apply(state, 0).reply.reason
    assert OURS == state.users.get("x")


def test_an_adopted_setting_does_not_replace_a_change_that_was_made_here():
    own = ChangeSettings(stamped_ms=30, changes=(("a", 1), ("b", None)))
    adoption = AdoptDefinitions(stamped_ms=99, settings=(("a", 2), ("b", 2), ("c", 2)))

    assert {"a": 1, "b": None, "c": 2} == after(level(8), own, adoption).settings.changes
