"""The `spreadTopics` command, which adds existing topics to more broker groups."""

from typing import Any

import click

from dledger_py.admin import Admin
from dledger_py.admin.definitions import definitions
from dledger_py.admin.queues import resizing, spreading
from dledger_py.admin.queues.key_moves import KeyMove
from dledger_py.admin.queues.spreading import Spread
from dledger_py.admin.wording import listing
from dledger_py.cli.admin.command_group import CLUSTER, admin, common_options, run_admin
from dledger_py.cli.terminal.confirmation import DRY_RUN, FORCE, confirm_changes
from dledger_py.cli.terminal.output import hint, print_json, print_table, say


@admin.command("spreadTopics")
@common_options
@click.option("-t", "--topic", "topics", multiple=True, help="Topic name. May be repeated.")
@click.option(
    "--all",
    "all_topics",
    is_flag=True,
    help="Spread all topics, except ordered ones and periodic jobs.",
)
@click.option(
    "-b",
    "--brokerName",
    "broker",
    help="The broker group that gets the topics. By default, every open group gets them.",
)
@CLUSTER
@DRY_RUN
@FORCE
def spread_topics(
    as_json: bool,
    topics: tuple[str, ...],
    all_topics: bool,
    broker: str | None,
    cluster: str | None,
    dry_run: bool,
    force: bool,
) -> None:
    """Add topics to the broker groups that lack them (not in mqadmin).

    Each topic is copied with its settings, and with the settings and request modes of its consumer
    groups. Nothing that a broker group already has is overwritten. If keys would move to other
    queues, the command asks for confirmation.
    """

    ordered: dict[str, KeyMove] = {}

    async def prepare(admin: Admin) -> tuple[Spread, tuple[KeyMove, ...]]:
        chosen = None if all_topics else set(topics)
        while True:  # Each further round omits more topics.
            spread = await spreading.plan(
                admin, chosen, cluster=cluster, broker_name=broker, omitted=ordered
            )
            moves = await resizing.preview_plan(admin, spread.plan)
            found = {move.topic: move for move in moves if all_topics and move.is_ordered}
            if found.keys() <= ordered.keys():
                await definitions.check(admin, spread.plan)
                return spread, moves
            ordered.update(found)

    if all_topics == bool(topics):
        raise click.UsageError("specify either -t or --all")
    spread, moves = run_admin(prepare)
    for warning in spread.warnings:
        hint(warning)
    for move in ordered.values():
        hint(_describe_omission(move))
    confirm_changes(moves, ask=not (force or dry_run))
    if spread.broadcast:
        hint(
            f"the new queues of {listing(sorted(spread.broadcast))} accept sends only after "
            f"{spreading.NOTICE_S:g} s, so that broadcasting consumers miss nothing. If the "
            "command is interrupted while it waits, run it again"
        )
    if not dry_run:
        run_admin(spreading.apply, spread)
    added = _additions(spread)
    if as_json:
        print_json({"dryRun": dry_run, "added": added, "keyMoves": [*map(_move_document, moves)]})
    elif added:
        headings = ["Broker Name", "Kind", "Would Add" if dry_run else "Added"]
        print_table(headings, [tuple(row.values()) for row in added])
    else:
        say(f"the broker groups already have {'the other' if ordered else 'these'} topics")


def _describe_omission(move: KeyMove) -> str:
    if move.is_periodic:
        return f"{move.topic} is skipped, because a periodic job needs no further broker group"
    added = sorted(move.after.keys() - move.before.keys()) if move.before else []
    options = " ".join(f"--add {name}" for name in added or ["GROUP"])
    return (
        f"{move.topic} is skipped, because {move.reason}; to keep its order, run: "
        f"dledger admin resizeTopic -t {move.topic} {options}"
    )


def _additions(spread: Spread) -> list[dict[str, str]]:
    rows = []
    for address, broker in spread.names.items():
        rows += [(broker, item.kind.noun, item.name) for item in spread.plan.changes[address]]
        rows += [
            (broker, f"{mode.mode.lower()} mode", f"{mode.topic}@{mode.consumer_group}")
            for mode in spread.modes[address]
        ]
    return [{"brokerName": broker, "kind": kind, "name": name} for broker, kind, name in rows]


def _move_document(move: KeyMove) -> dict[str, Any]:
    return {
        "topic": move.topic,
        "movedShare": move.share.remoting if move.before else None,
        "grpcMovedShare": move.share.grpc if move.before else None,
        "backlogs": {backlog.group: backlog.messages for backlog in move.backlogs},
        "warning": str(move),
    }
