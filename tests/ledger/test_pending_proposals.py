"""Each pending call is completed exactly once, with the right result and at the right time."""

import trio

from dledger_py.ledger.consensus.pending_proposals import PendingProposals
from dledger_py.ledger.errors import Busy, Indefinite, NotLeader


def raise_it(error: Exception) -> None:
    raise error


async def next_iteration() -> None:
    iteration = trio.Event()
    trio.lowlevel.current_trio_token().run_sync_soon(iteration.set)
    await iteration.wait()


async def test_proposal_receives_the_reply_for_its_own_entry():
    pending_proposals = PendingProposals(1000)
    results = []
    first = pending_proposals.admit(10, results.append)
    second = pending_proposals.admit(10, results.append)
    pending_proposals.proposed(first, 5, 1)
    pending_proposals.proposed(second, 6, 1)
    pending_proposals.applied(5, 1, "five")
    pending_proposals.applied(6, 2, "another member's six")

    assert "five" == results[0]
    assert isinstance(results[1], NotLeader)
    assert 0 == pending_proposals.waiting_bytes == pending_proposals.waiting


async def test_a_barrier_waits_until_its_index_is_applied():
    pending_proposals = PendingProposals(1000)
    results = []
    late = pending_proposals.admit_barrier(lambda error: results.append(("late", error)))
    early = pending_proposals.admit_barrier(lambda error: results.append(("early", error)))
    pending_proposals.confirmed(late, 9, applied_index=3)
    pending_proposals.confirmed(early, 3, applied_index=3)
    pending_proposals.applied(8, 1, None)

    assert [("early", None)] == results
    pending_proposals.applied(9, 1, None)
    assert [("early", None), ("late", None)] == results


async def test_callbacks_are_never_invoked_synchronously():
    pending_proposals = PendingProposals(1000)
    results = []
    iterations = []
    pending_proposals.on_iteration_end(lambda: iterations.append(len(results)))
    pending_proposals.deferring = True
    ticket = pending_proposals.admit(10, results.append)
    pending_proposals.lost(ticket, NotLeader("n2"))
    pending_proposals.end_iteration()
    pending_proposals.deferring = False

    assert [] == results == iterations
    await next_iteration()
    assert "n2" == results[0].leader
    assert [1] == iterations


async def test_proposals_over_the_limit_are_busy_but_a_single_proposal_never_is():
    pending_proposals = PendingProposals(100)
    results = []
    ticket = pending_proposals.admit(5000, results.append)
    refused = pending_proposals.admit(1, results.append)
    await next_iteration()

    assert ticket is not None
    assert refused is None
    assert [Busy] == [type(result) for result in results]


async def test_callback_runs_once_per_iteration_that_has_replies():
    pending_proposals = PendingProposals(1000)
    iterations = []
    pending_proposals.on_iteration_end(lambda: iterations.append("iteration"))
    pending_proposals.end_iteration()
    for index in (1, 2, 3):
        ticket = pending_proposals.admit(1, lambda reply: None)
        pending_proposals.proposed(ticket, index, 1)
        pending_proposals.applied(index, 1, None)
    pending_proposals.end_iteration()
    pending_proposals.end_iteration()

    assert ["iteration"] == iterations


async def test_abandoning_completes_each_caller_once():
    pending_proposals = PendingProposals(1000)
    results = []
    pending_proposals.admit(1, results.append)
    pending_proposals.admit_barrier(results.append)
    pending_proposals.confirmed(pending_proposals.admit_barrier(results.append), 9, applied_index=1)
    pending_proposals.abandon()
    pending_proposals.abandon()
    await next_iteration()

    assert [Indefinite, NotLeader, NotLeader] == [type(result) for result in results]


async def test_exception_in_a_callback_is_reported():
    errors = []
    pending_proposals = PendingProposals(1000)

    def guard(answer):
        try:
            answer()
        except RuntimeError as error:
            errors.append(error)

    pending_proposals.guard = guard
    pending_proposals.refuse(lambda result: raise_it(RuntimeError("a broken callback")), Busy())
    await next_iteration()

    assert "a broken callback" == str(errors[0])
