"""Tests the simulation of a chunk that is damaged on all members, and is then given up."""

from collections import Counter

from chaos.sim.nodes.archive_mutants import FOLDER
from chaos.sim.nodes.plan import LEADER, Fault
from chaos.sim.nodes.run import run
from dledger_py.broker.state.commands.lost_chunks import GiveUpChunk
from dledger_py.broker.state.moves import Moves

SEEDS = range(1, 9)
"""Only some seeds lead to an overtaking, so the test stops at the first that does."""


def test_pending_messages_overtake_lost_chunks_and_survive_their_removal(monkeypatch) -> None:
    seen, apply, mark_moved = Counter[str](), GiveUpChunk.apply, Moves.mark_moved

    def count_apply(command, tables, position):
        seen["given up"] += 1
        return apply(command, tables, position)

    def count_move(moves, topic, queue_id, first, end):
        seen["overtaken"] += first > moves.cursor(topic, queue_id)
        mark_moved(moves, topic, queue_id, first, end)

    monkeypatch.setattr(GiveUpChunk, "apply", count_apply)
    monkeypatch.setattr(Moves, "mark_moved", count_move)
    ruins = [
        Fault(at_s=at_s, kind="ruined chunk", target="n0", other="n1", for_s=12)
        for at_s in (2, 3, 4, 5, 6)
    ]
    kill = Fault(at_s=15, kind="kill", target=LEADER, other="n1", for_s=1)

    for seed in SEEDS:
        seen.clear()
        result = run(seed, 3, 18.0, (*ruins, kill), mix=FOLDER)
        assert not result.violation, f"{result.event_log}\n{result.violation}"
        if seen["overtaken"]:
            break

    assert {"given up", "overtaken"} == set(+seen)
