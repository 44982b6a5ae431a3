"""Tests that group time follows a majority of the wall clocks, or the uptime on a single node."""

import pytest
from attrs import define
from hypothesis import given
from hypothesis import strategies as st

from dledger_py.broker.clock.group_clock import (
    GROUP_STEP_DELAY_MS,
    NS_PER_MS,
    SINGLE_NODE_STEP_DELAY_MS,
    STEPS_MAX,
    ClockReading,
    GroupClock,
)
from dledger_py.broker.clock.saved_time import (
    FILE_NAME,
    ClockStep,
    SavedTime,
    load_time,
    newest_timestamp,
    save_time,
)
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.storage import RealFiles
from dledger_py.storage.formats import KIND_COMMAND
from tests.storage.log_harness import Entry, open_log

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
RETENTION_MS = 3 * DAY_MS


@define
class Machine:
    """A host whose wall clock differs from the true time by `error_ms`."""

    error_ms: int = 0
    true_ms: int = 1_750_000_000_000
    booted_ms: int = 1_749_000_000_000

    def now_ns(self):
        return (self.true_ms + self.error_ms) * NS_PER_MS

    def boot_id(self):
        return str(self.booted_ms)

    def uptime_ns(self):
        return (self.true_ms - self.booted_ms) * NS_PER_MS


class Member:
    """A clock that is compared with peers that have given errors. None means a peer is down."""

    def __init__(self, error_ms=0):
        self.machine = Machine(error_ms)
        self.clock = GroupClock(self.machine)

    @property
    def error_ms(self):
        return self.clock.now_ms() - self.machine.true_ms

    def synchronise(self, *errors_ms, after_ms=0, peers_agreed=False):
        self.machine.true_ms += after_ms
        true_ns = self.machine.booted_ms * NS_PER_MS
        readings = [self.clock.read_wall()]
        for error_ms in errors_ms:
            if error_ms is not None:
                wall_ns = true_ns + error_ms * NS_PER_MS
                agreed_ns = true_ns if peers_agreed else None
                readings.append(
                    ClockReading(wall_min_ns=wall_ns, wall_max_ns=wall_ns, agreed_ns=agreed_ns)
                )
        self.clock.synchronise(readings, 1 + len(errors_ms))

    def jump(self, error_ms, *errors_ms, for_ms):
        self.machine.error_ms = error_ms
        self.synchronise(*errors_ms)
        self.synchronise(*errors_ms, after_ms=for_ms)

    def restart(self, *, error_ms, down_ms, reboot):
        saved, machine = self.clock.saved_state(), self.machine
        machine.true_ms += down_ms
        machine.error_ms = error_ms
        if reboot:
            machine.booted_ms = machine.true_ms - 20_000
        self.clock = GroupClock(machine)
        self.clock.restore(saved)

    def is_expired(self, stamp_ms):
        return self.clock.now_ms() - stamp_ms >= self.clock.age_limit_ms(RETENTION_MS)


def started(*errors_ms):
    member = Member()
    member.synchronise(*errors_ms)
    return member


ROUNDS = st.lists(
    st.tuples(st.integers(0, 2), st.integers(-4000 * DAY_MS, 4000 * DAY_MS), st.integers(0, 3)),
    max_size=30,
)


@given(ROUNDS)
def test_one_wrong_clock_never_moves_the_time_whichever_member_is_down(rounds):
    member = started(0, 0)
    for wrong, error_ms, down in rounds:
        errors_ms = [error_ms if number == wrong else 0 for number in range(3)]
        peers = [None if number == down else errors_ms[number] for number in (1, 2)]
        member.jump(errors_ms[0], *peers, for_ms=HOUR_MS)

        assert member.error_ms == 0
        assert member.clock.is_wrong() == (abs(errors_ms[0]) > 5000)


@pytest.mark.parametrize("error_ms", [4 * DAY_MS, -4 * DAY_MS])
def test_a_member_that_starts_with_a_wrong_clock_adopts_the_time_of_the_others(error_ms):
    with_both, with_one = Member(error_ms), Member(error_ms)
    with_both.synchronise(0, 0)
    with_one.synchronise(0, None, peers_agreed=True)

    assert (with_both.error_ms, with_one.error_ms) == (0, 0)
    assert with_both.clock.skew_ms() == error_ms


def test_the_time_is_not_chosen_and_nothing_expires_before_a_majority_responds():
    member = started(None, None)

    assert not member.clock.initialised
    assert not member.is_expired(0)


def test_clocks_that_drifted_apart_agree_on_their_median():
    member = started(40_000, 90_000)

    assert (member.error_ms, member.clock.agreed) == (40_000, True)


def test_a_majority_changes_the_time_only_after_it_disagrees_for_long_enough():
    member = started(0, 0)
    stamp_ms = member.clock.now_ms()
    member.jump(0, 4 * DAY_MS, 4 * DAY_MS, for_ms=GROUP_STEP_DELAY_MS - 1)
    assert member.error_ms == 0

    member.synchronise(4 * DAY_MS, 4 * DAY_MS, after_ms=1)
    assert member.error_ms == 4 * DAY_MS
    assert member.is_expired(stamp_ms)


@pytest.mark.parametrize("error_ms", [4 * DAY_MS, -4 * DAY_MS])
@pytest.mark.parametrize("has_history", [True, False])
def test_two_members_whose_clocks_disagree_at_startup_expire_nothing(error_ms, has_history):
    member = Member(error_ms)
    if has_history:
        member = started(0, 0)
        member.restart(error_ms=error_ms, down_ms=HOUR_MS, reboot=True)
    member.synchronise(0, None)
    stamp_ms = member.clock.now_ms()

    assert (member.clock.initialised, member.clock.agreed) == (True, False)
    assert not member.is_expired(member.machine.true_ms - HOUR_MS)
    assert member.error_ms == (0 if has_history else max(0, error_ms))
    member.synchronise(0, 0)
    assert member.error_ms == 0
    assert not member.is_expired(stamp_ms)


@pytest.mark.parametrize("error_ms", [4 * DAY_MS, -4 * DAY_MS])
def test_a_single_node_ignores_a_jump_for_five_minutes(error_ms):
    node = started()
    node.jump(error_ms, for_ms=SINGLE_NODE_STEP_DELAY_MS - 1)
    assert (node.error_ms, node.clock.is_wrong()) == (0, True)

    node.synchronise(after_ms=1)
    assert (node.error_ms, node.clock.is_wrong()) == (error_ms, False)


@pytest.mark.parametrize(
    "errors_ms",
    [(4 * DAY_MS,), (-4 * DAY_MS, 0), (4000 * DAY_MS, 0), (4 * DAY_MS, 8 * DAY_MS, DAY_MS)],
)
def test_messages_on_a_single_node_expire_by_real_elapsed_time(errors_ms):
    node = started()
    first_ms, first_true_ms = node.clock.now_ms(), node.machine.true_ms
    stamps_ms = [first_ms]
    for error_ms in errors_ms:
        node.jump(error_ms, for_ms=HOUR_MS)
        stamps_ms.append(node.clock.now_ms())
        assert not any(map(node.is_expired, stamps_ms))

    node.synchronise(after_ms=first_true_ms + RETENTION_MS - HOUR_MS - node.machine.true_ms)
    assert not any(map(node.is_expired, stamps_ms))
    node.synchronise(after_ms=6 * HOUR_MS)
    assert node.is_expired(first_ms)


@pytest.mark.parametrize("reboot", [True, False])
def test_a_single_node_that_starts_with_its_clock_ahead_expires_nothing(reboot):
    node = started()
    stamp_ms = node.clock.now_ms()
    for _ in range(2):
        node.restart(error_ms=4 * DAY_MS, down_ms=60_000, reboot=reboot)
        node.synchronise()
        assert not node.is_expired(stamp_ms)


@pytest.mark.parametrize("error_ms", [4 * DAY_MS, -4 * DAY_MS])
def test_a_single_node_detects_a_clock_jump_that_happened_while_it_was_stopped(error_ms):
    node = started()
    node.restart(error_ms=error_ms, down_ms=60_000, reboot=False)
    node.synchronise()

    assert (node.error_ms, node.clock.is_wrong()) == (0, True)


def test_a_single_node_immediately_accepts_a_clock_correction_soon_after_boot():
    node = started()
    node.restart(error_ms=8 * HOUR_MS, down_ms=60_000, reboot=True)
    node.synchronise()
    node.jump(0, for_ms=0)

    assert node.error_ms == 0


def test_a_clock_that_starts_from_the_same_time_at_every_boot_is_not_trusted():
    node = started()
    uptime_ms = node.machine.true_ms - node.machine.booted_ms
    node.restart(error_ms=-uptime_ms - 40_000, down_ms=60_000, reboot=True)

    assert (-60_000, False) == (node.error_ms, node.clock.agreed)


def test_a_single_node_that_boots_with_a_slow_clock_resumes_from_the_saved_time():
    node = started()
    node.restart(error_ms=-4000 * DAY_MS, down_ms=60_000, reboot=True)
    node.synchronise()
    assert (node.error_ms, node.clock.is_wrong()) == (-60_000, True)

    node.jump(0, for_ms=0)
    assert node.error_ms == 0


def test_downtime_that_the_uptime_confirms_counts_as_age():
    node = started()
    stamp_ms = node.clock.now_ms()
    node.restart(error_ms=0, down_ms=RETENTION_MS, reboot=False)
    node.synchronise()

    assert node.is_expired(stamp_ms)


def test_many_clock_steps_use_bounded_memory_and_none_is_forgotten():
    node = started()
    stamp_ms = node.clock.now_ms()
    for days in range(1, 2 * STEPS_MAX):
        node.jump(days * DAY_MS, for_ms=SINGLE_NODE_STEP_DELAY_MS)

    assert len(node.clock.saved_state().steps) == STEPS_MAX
    assert not node.is_expired(stamp_ms)


def test_the_saved_time_is_read_back_and_a_damaged_file_is_ignored(tmp_path):
    files, saved = (
        RealFiles(),
        SavedTime(time_ms=3, uptime_ms=2, steps=(ClockStep(to_ms=3, size_ms=1),)),
    )
    assert load_time(files, str(tmp_path)) is None

    save_time(files, str(tmp_path), saved)
    assert load_time(files, str(tmp_path)) == saved

    for content in (b"", b'{"time_ms": "\xff"}', b"[]"):
        (tmp_path / FILE_NAME).write_bytes(content)
        assert load_time(files, str(tmp_path)) is None


def test_the_newest_timestamp_is_found_while_a_later_entry_is_being_written(tmp_path):
    log = open_log(RealFiles(), str(tmp_path)).log
    command = encode_command(RaiseFeatureLevel(stamped_ms=DAY_MS, level=2))
    log.write([log.encode([Entry(1, 1, KIND_COMMAND, command)])])
    log.encode([Entry(2, 2, KIND_COMMAND, command)])  # A new leader does this during its startup.

    assert newest_timestamp(log) == DAY_MS
    log.close()
