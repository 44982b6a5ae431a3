"""Records when a broker has confirmed the acknowledgement of a run.

The client acknowledges in the background, so a handler cannot see this. `patches` observes the two
places in which the client receives the confirmation, and changes no behaviour.
"""

from collections.abc import Awaitable, Callable, Iterator

import trio

from chaos.sim.mutants.planted_bug import Patch
from chaos.sim.search.model.history import History, Place, Run
from chaos.sim.search.programs import PROGRAM
from dledger_py.client import ClientError, Message
from dledger_py.client.consume.queue_reader import QueueReader
from dledger_py.client.pop.handles import PoppedMessage
from dledger_py.client.pop.outcomes import OutcomeReporter


def place_of(message: Message) -> Place:
    stored_ms = round(message.stored_at.timestamp() * 1000)
    return Place(queue=str(message.queue), offset=message.queue_offset, stored_ms=stored_ms)


def patches(history: History) -> tuple[Patch, ...]:
    on_ack_result, ack_request = OutcomeReporter._on_ack_result, OutcomeReporter._ack_request
    commit = QueueReader._commit

    def observe_result(
        reporter: OutcomeReporter, popped: PoppedMessage, error: ClientError | None
    ) -> None:
        if error is None:
            _confirm_pop(history, popped)
        on_ack_result(reporter, popped, error)

    def observe_request(
        reporter: OutcomeReporter, popped: PoppedMessage
    ) -> Callable[[], Awaitable[None]]:
        async def acknowledge() -> None:
            await ack_request(reporter, popped)()
            _confirm_pop(history, popped)

        return acknowledge

    async def observe_commit(reader: QueueReader) -> None:
        before, began_s = reader._last_commit, trio.current_time()
        await commit(reader)
        if reader._last_commit not in (None, before):
            _confirm_commit(history, reader, began_s)

    return (
        (OutcomeReporter, "_on_ack_result", observe_result),
        (OutcomeReporter, "_ack_request", observe_request),
        (QueueReader, "_commit", observe_commit),
    )


def _confirm_pop(history: History, popped: PoppedMessage) -> None:
    # A broker also responds with success if the lease has expired, which confirms nothing.
    if trio.current_time() >= popped.until - popped.transit_s:
        return
    for run in _unconfirmed_runs(history):
        if run.place == place_of(popped.message):
            run.confirmed_s = trio.current_time()


def _confirm_commit(history: History, reader: QueueReader, began_s: float) -> None:
    for run in _unconfirmed_runs(history):
        assert reader._last_commit is not None
        is_passed = run.place.offset < reader._last_commit and run.ended_s <= began_s
        if run.place.queue == str(reader.queue) and is_passed:
            run.confirmed_s = trio.current_time()


def _unconfirmed_runs(history: History) -> Iterator[Run]:
    """Yield the successful runs of the current process that have no confirmation yet."""
    name = PROGRAM.get().machine.name
    process = next(consumer for consumer in reversed(history.consumers) if consumer.name == name)
    for run in history.runs:
        if run.consumer is process and run.outcome == "ack" and not run.is_confirmed:
            yield run
