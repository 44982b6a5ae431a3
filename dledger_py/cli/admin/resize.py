"""The `resizeTopic` command, which changes a topic's queues without reordering its messages."""

import signal
import threading
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

import click

from dledger_py.admin.queues import key_moves, ordered_resize
from dledger_py.admin.queues.ordered_resize import Resizer
from dledger_py.cli.admin.command_group import TOPIC, admin, common_options, run_admin
from dledger_py.cli.options.connection import run_requests
from dledger_py.cli.options.quantities import Duration
from dledger_py.cli.terminal import exits
from dledger_py.cli.terminal.confirmation import DRY_RUN, NO_CONFIRMATION, confirm_on_terminal
from dledger_py.cli.terminal.output import hint, print_result
from dledger_py.remoting.commands.queue_lists import parse_queue_list
from dledger_py.remoting.commands.resizes import Phase

REPORT_INTERVAL_S: Final = 5.0

LIMITS: Final = (
    "Order cannot be kept for a producer that reaches no name server during the pause, for readers "
    "whose progress is unknown (broadcasting consumers that are stopped or report no offsets, and "
    "programs that store their own), or in a later replay across the change. Queues that leave "
    "the list keep their messages, but consumers cannot read them again. If the topic has no "
    "consumer group yet, its messages stay readable."
)


class _Progress:
    """Prints what a resize waits for, when its phase changes and then at intervals."""

    _phase: Phase | None = None
    _due_at = 0.0

    def show(self, phase: Phase, waits: Sequence[str]) -> None:
        if phase is not self._phase or time.monotonic() >= self._due_at:
            self._phase, self._due_at = phase, time.monotonic() + REPORT_INTERVAL_S
            hint(f"{phase.name.lower()}: waiting for {'; '.join(waits)}")


@admin.command("resizeTopic")
@common_options
@TOPIC
@click.option(
    "-w",
    "--writeQueueNums",
    "--queues",
    "queues",
    type=click.IntRange(1, 65_536),
    help="The new number of queues in each broker group of the list.",
)
@click.option("--add", metavar="GROUP", multiple=True, help="Add a broker group to the list.")
@click.option("--remove", metavar="GROUP", multiple=True, help="Take a broker group out of it.")
@click.option("--abort", is_flag=True, help="Reverse an unfinished resize, and reopen the topic.")
@click.option(
    "--timeout",
    "timeout_s",
    type=Duration(),
    default="5m",
    show_default=True,
    help="Reverse the resize if it is still blocked after this time.",
)
@click.option(
    "--route-wait",
    "route_wait_s",
    type=Duration(),
    default="60s",
    show_default=True,
    help="How long clients need to see a new list. 5s is enough if all of them use gRPC.",
)
@DRY_RUN
@NO_CONFIRMATION
def resize_topic(
    as_json: bool,
    topic: str,
    queues: int | None,
    add: tuple[str, ...],
    remove: tuple[str, ...],
    abort: bool,
    timeout_s: float,
    route_wait_s: float,
    dry_run: bool,
    force: bool,
) -> None:
    """Change a topic's queues without reordering its messages (not in mqadmin).

    The topic rejects sends until its consumers have caught up and all clients have the new queue
    list. Ctrl-C or SIGTERM restores the old list. After a kill, repeat the command or use --abort.
    """
    if abort == bool(queues or add or remove) or {*add} & {*remove}:
        raise click.UsageError(
            "specify either --abort, or -w and different groups to --add or --remove"
        )
    found = run_admin(ordered_resize.survey, topic)
    resize, queue_list = found.newest, found.queue_list
    if not abort:
        resize = run_requests(ordered_resize.plan, found, queues=queues, add=add, remove=remove)
    is_needed = found.is_paused or bool(found.missing) if abort else resize.before != resize.after
    waits = run_requests(found.undelivered) if is_needed and not abort else []
    if is_needed and not abort:
        hint(
            f"Resizing {topic} from {resize.before} to {resize.after} pauses its sends until its "
            f"consumers have caught up, and then for {route_wait_s:g} s. At the moment, it would "
            f"wait for {'; '.join(waits) or 'no messages'}. {LIMITS}"
        )
        if len(parse_queue_list(f"{resize.before};{resize.after}")) > 1:
            hint(key_moves.REPEATED_SENDS)
        if levels := run_requests(ordered_resize.remaining_priorities, found, resize):
            hint(f"Each queue is a priority level, so priorities from {levels - 1} up will merge.")
        if not (force or dry_run or found.is_paused):
            confirm_on_terminal("Pause the topic?")
    if is_needed and not dry_run:
        if not abort:
            run_requests(ordered_resize.prepare, found, resize)
        resizer = ordered_resize.Resizer(
            admin=found.admin,
            topic=topic,
            resize=resize,
            timeout_s=timeout_s,
            route_wait_s=route_wait_s,
            report=_Progress().show,
            reason_to_abort="it was aborted" * abort,
        )
        _treat_sigterm_as_ctrl_c()
        queue_list, was_interrupted = _run(resizer)
        if queue_list != resize.after and not abort:
            reason = resizer.reason_to_abort or "another command intervened"
            exits.fail(
                f"the resize failed, because {reason}; {topic} is open with {queue_list}",
                exits.INTERRUPTED if was_interrupted else exits.FAILED,
            )
    if dry_run and is_needed:
        text = f"Would {'reopen' if abort else 'resize'} {topic}. Nothing was changed."
    else:
        text = f"{topic} is open with {queue_list}"
    lists = {"queueList": queue_list, "before": resize.before, "after": resize.after}
    document = {"dryRun": dry_run, "topic": topic, **lists, "waitsFor": waits if dry_run else []}
    print_result(document, text, as_json=as_json)


def _treat_sigterm_as_ctrl_c() -> None:
    """Make a service manager's or a script's SIGTERM interrupt the current command."""
    if threading.current_thread() is not threading.main_thread():
        return
    handlers = {
        signal.SIGINT: signal.default_int_handler,  # A shell disables it for a background job.
        signal.SIGTERM: lambda *_: signal.raise_signal(signal.SIGINT),
    }
    for number, handler in handlers.items():
        restore = partial(signal.signal, number, signal.signal(number, handler))
        click.get_current_context().call_on_close(restore)


def _run(resizer: Resizer) -> tuple[str, bool]:
    """Return the resulting queue list, and whether Ctrl-C was pressed."""
    try:
        return run_requests(resizer.run), False
    except* KeyboardInterrupt:
        hint("restoring the old queue list; another Ctrl-C leaves the topic paused")
    resizer.reason_to_abort = "it was interrupted"
    return run_requests(resizer.run), True
