"""An idle member wakes up rarely, and Raft behaves as if it woke up for every tick."""

from collections import defaultdict

import pytest
import trio

from chaos.sim.nodes.scheduling import TASKS
from chaos.sim.run import run
from dledger_py.raft.idleness import idle_ticks
from dledger_py.raft.raft import Raft
from dledger_py.raft.types import Tick
from tests.broker.running_brokers import send
from tests.sim.simulated_group import simulated

TICK_S = 0.02


class WakeUps(trio.abc.Instrument):
    """Records the instants at which each process runs a task."""

    def __init__(self):
        self.instants = defaultdict(set)

    def before_task_step(self, task):
        self.instants[task.context.get(TASKS)].add(trio.current_time())


@simulated
async def test_an_idle_member_wakes_up_for_little_more_than_its_heartbeats(group):
    await trio.sleep(10)
    trio.lowlevel.add_instrument(wake_ups := WakeUps())
    await trio.sleep(10)

    for member in group.members.values():
        per_s = len(wake_ups.instants[member.process.tasks]) / 10
        assert 20 < per_s < (45 if member.leads else 33)


@simulated
async def test_the_core_gets_every_event_at_the_tick_that_the_clock_shows(group, monkeypatch):
    leader, step, offsets_s = await group.wait_leader(), Raft.step, defaultdict(list)

    def recorded(core, event):
        effects = step(core, event)
        if effects or type(event) is not Tick:
            offsets_s[core].append(trio.current_time() - core.now * TICK_S)
        return effects

    monkeypatch.setattr(Raft, "step", recorded)
    async with group.dial(leader) as connection:
        for _ in range(5):
            await trio.sleep(0.333)
            await send(connection, "t")
    await trio.sleep(0.5)
    leader.process.die()
    await group.wait_leader(but=leader)

    assert 3 == len(offsets_s)
    for offsets in offsets_s.values():
        assert max(offsets) - min(offsets) <= TICK_S + 1e-6


@pytest.mark.parametrize("profile", ["hell", "change", "retain", "standby"])
def test_a_tick_that_was_predicted_to_be_idle_has_no_effect(profile, monkeypatch):
    step, checked = Raft.step, []

    def checked_step(core, event):
        predicted = idle_ticks(core) if type(event) is Tick else 0
        effects = step(core, event)
        if predicted:
            checked.append((effects, idle_ticks(core) >= predicted - 1))
        return effects

    monkeypatch.setattr(Raft, "step", checked_step)
    for seed in range(4):
        run(seed, profile, 3, 6.0)

    assert checked
    assert [] == [result for result in checked if result != ([], True)]
