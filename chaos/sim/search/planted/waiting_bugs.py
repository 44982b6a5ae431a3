"""Planted bugs in pops that wait, and in messages that wait for a verdict, a time or a retry."""

from chaos.sim.search.planted.planting import Bug
from dledger_py.broker.pop.operation import PopOperation
from dledger_py.broker.state.commands.transaction_batches import EndTransactions
from dledger_py.broker.state.moves import Moves
from dledger_py.broker.state.purges import Purges

BUGS = (
    Bug(
        key="half_message_stays",
        name="A batch of verdicts leaves its last half message pending.",
        finding="copy:",
        edits=(
            (
                EndTransactions.apply,
                "tables.transactions.end(half_position)",
                "if half_position != self.half_positions[-1] or not bug():\n"
                "    tables.transactions.end(half_position)",
            ),
        ),
    ),
    Bug(
        key="declined_verdict_spreads",
        name="A declined verdict discards the other messages of its batch.",
        finding="count:",
        edits=(
            (
                EndTransactions.accepted_puts,
                "not in declined_puts:",
                "not in declined_puts and not bug():",
            ),
        ),
    ),
    Bug(
        key="job_stays_in_slot",
        name="A job that is run or cancelled stays in its slot, unless it is the first one there.",
        finding="redelivery:",
        edits=(
            (
                Moves.mark_moved,
                "queue = topic, queue_id",
                "if first_offset != self.cursor(topic, queue_id) and bug():\n"
                "    return\n"
                "queue = topic, queue_id",
            ),
        ),
    ),
    Bug(
        key="purge_spares_timers",
        name="A purge leaves the timer wheel alone.",
        finding="dropped:",
        edits=((Purges.put, "= position", "= bug(position, 0)"),),
    ),
    Bug(
        key="early_lease_ignores_filter",
        name="A pop with a filter leases a message before it has seen it.",
        finding="filter:",
        edits=(
            (
                PopOperation._accepts_any_message,
                "not (is_filtered or",
                "not (bug(bool(is_filtered), False) or",
            ),
        ),
    ),
)
