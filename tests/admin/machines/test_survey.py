"""A survey waits for an election, however long its first pass takes."""

from types import SimpleNamespace

import trio

from dledger_py.admin.machines import survey


async def test_a_slow_first_pass_does_not_use_up_the_wait(autojump_clock, monkeypatch) -> None:
    passes = []

    async def cluster_list(*, cluster: str) -> list:
        await trio.sleep(0 if passes else 2 * survey.ELECTION_WAIT_S)
        passes.append(cluster)
        return []

    monkeypatch.setattr(survey, "by_group", lambda _members: {"broker-a": []})

    layout = await survey.survey(SimpleNamespace(cluster_list=cluster_list), "c")

    assert ("broker-a",) == layout.leaderless
    assert len(passes) >= survey.ELECTION_WAIT_S / survey.RETRY_DELAY_S
