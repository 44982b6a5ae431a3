"""Tests the generated search's faults of machines, and its access control."""

import pytest

from chaos.sim.search.actions.machines import ClockJump, Damage
from chaos.sim.search.actions.servers import LoseDisk, Restore
from chaos.sim.search.drawing import draw_story
from chaos.sim.search.generator import draw_plot
from chaos.sim.search.run import run
from chaos.sim.search.story import Story

TRAFFIC = """
    0 Send name=m key=k1 count=8 every_s=0.5
    0.5 Consume name=c
"""


def test_further_faults_leave_the_plot_as_it_is() -> None:
    for seed in range(1, 60, 2):
        plot = draw_plot(seed, has_faults=True).steps
        assert [*plot] == [step for step in draw_story(seed).steps if step in plot]


def test_clocks_and_files_are_wrong_only_on_a_minority() -> None:
    for story in map(draw_story, range(1, 600, 2)):
        if story.actions(ClockJump) or any(a.files != "queues" for a in story.actions(Damage)):
            assert story.layout.members == 3
            assert [] == [*story.actions(LoseDisk), *story.actions(Restore)]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("step", "faults"),
    [
        ("PowerFailure at_write=2", ["power failure of broker-a"]),
        ("FullDisk", ["full disk of broker-a"]),
        ("SlowDisk", ["slow disk of broker-a"]),
        ("DiskError target=broker-a/leader how='sync error'", ["stop after sync error"]),
        ("DiskError after_calls=1000", []),
        ("Damage files=queues", ["damage to the queues of a/n0"]),
        ("Damage files=snapshots is_running=True", []),
        ("ClockJump for_s=20", ["handover by a/n"]),
        ("ClockJump by_s=2 for_s=20", []),
    ],
)
def test_the_history_has_only_the_faults_that_clients_may_notice(step, faults) -> None:
    result = run(Story.parse(f"0 Layout members=3 {TRAFFIC} 1 {step}\n6 Send name=last"))

    assert not result.violation, "\n".join(result.lines)
    for fault, kind in zip(result.history.faults, faults, strict=True):
        assert fault.kind.startswith(kind)


def test_an_old_secret_is_dropped_once_its_last_process_has_stopped() -> None:
    story = Story.parse("""
        0 Layout enforces_access=True
        0 Send name=m count=8 every_s=1
        0.5 Consume name=old for_s=3
        1 RotateSecret
        3 Consume name=new kind=worker
        8 Stranger disguise='dropped secret'
    """)

    result = run(story)

    assert not result.violation, "\n".join(result.lines)
    (finish,) = (command for command in result.history.commands if "--finish" in command.words)
    assert finish.succeeded
    assert finish.began_s > result.history.consumers[0].ended_s
