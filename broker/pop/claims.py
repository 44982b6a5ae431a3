"""Proposes the claims of a pop, and keeps the selection's cursors in step with the outcome."""

from collections.abc import Sequence

from dledger_py.broker.pop.batch import ErrorCallback, Outcomes, PopCallback
from dledger_py.broker.pop.selection import PopSelection, SelectedMessages
from dledger_py.broker.state.commands.pops import Pop
from dledger_py.broker.state.replies import Reason
from dledger_py.remoting.commands.pop import PopMessage


def _ignore(*_outcome: object) -> None:
    """Do nothing. This is the default callback."""


def propose_claims(
    selection: PopSelection,
    request: PopMessage,
    parts: Sequence[SelectedMessages],
    on_result: PopCallback = _ignore,
    on_error: ErrorCallback = _ignore,
) -> None:
    """Add a pop of the selected messages to the next log entry. One callback is called later."""
    cursors = [selection.mark_proposed(part) for part in parts]

    def release_cursors(outcomes: Outcomes) -> None:
        for part, cursor, outcome in zip(parts, cursors, outcomes, strict=True):
            selection.mark_completed(part, cursor, succeeded=not isinstance(outcome, Reason))

    def on_applied(stamped_ms: int, outcomes: Outcomes) -> None:
        release_cursors(outcomes)
        on_result(stamped_ms, outcomes)

    def on_lost(error: Exception) -> None:
        release_cursors((Reason.OUTDATED,) * len(parts))
        on_error(error)

    command = Pop(
        group=request.consumer_group,
        invisible_ms=request.invisible_time,
        ordered=request.order,
        attempt_id=(request.attempt_id or "") if request.order else "",
        claims=tuple(part.claim for part in parts),
    )
    selection.broker.pop_batch.pop(command, on_applied, on_lost)
