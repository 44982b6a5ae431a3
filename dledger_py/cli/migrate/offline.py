"""The `dledger migrate import` command.

See also: `dledger_py.migration.offline` implements the import.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dledger_py.cli.options.declarations import JSON_WITHOUT_PROGRESS
from dledger_py.cli.terminal.exits import USAGE, fail
from dledger_py.cli.terminal.output import print_json, printable, program, say
from dledger_py.cli.terminal.progress import progress_reporter

if TYPE_CHECKING:
    from dledger_py.migration.offline.store_import import ImportOptions, ImportResult

METADATA_FORMATS = ("rocksdb-v2", "rocksdb-single", "rocksdb", "json-lmq", "json")

_PATH = click.Path(path_type=Path)
_FILE = click.Path(path_type=Path, exists=True, dir_okay=False)


@click.command("import")
@click.argument("stores", metavar="STORE…", nargs=-1, required=True, type=_PATH)
@click.option(
    "--into", metavar="DIR", type=_PATH, help="Create each member's data directory in DIR."
)
@click.option(
    "--members", default="n0,n1,n2", show_default=True, help="The members of the new broker group."
)
@click.option(
    "-c",
    "--broker-conf",
    type=_FILE,
    help="The old broker's configuration file, for its names, delay levels and directories.",
)
@click.option(
    "--cluster",
    "cluster_id",
    default="dledger",
    show_default=True,
    help="The cluster_id of the new broker group.",
)
@click.option(
    "--group",
    "broker_name",
    help="The broker_name of the new broker group. Defaults to the old brokerName.",
)
@click.option("--delay-levels", help="The old messageDelayLevel, if it is not the default.")
@click.option(
    "--commit-log",
    "log_directories",
    metavar="DIR",
    multiple=True,
    type=_PATH,
    help="A directory with commit log files outside the store. May be repeated.",
)
@click.option(
    "--metadata-format",
    type=click.Choice(METADATA_FORMATS),
    help="The format of the topics, groups and offsets, if the store contains several.",
)
@click.option(
    "--key-file", type=_FILE, help="The new cluster's key, which encrypts the users' secrets."
)
@click.option(
    "--plain-acl",
    "acl_files",
    multiple=True,
    type=_FILE,
    help="A plain_acl.yml file whose users are imported too. May be repeated.",
)
@click.option("--without-users", is_flag=True, help="Do not import users and policies.")
@click.option(
    "--accept-data-loss",
    is_flag=True,
    help="Import although messages would be missing, for example after damage to the log.",
)
@click.option("--dry-run", is_flag=True, help="Check the store and report, but write nothing.")
@JSON_WITHOUT_PROGRESS
def import_command(members: str, broker_conf: Path | None, as_json: bool, **arguments: Any) -> None:
    """Create a broker group from a stopped Apache RocketMQ broker.

    STORE is the broker's storePathRootDir, which is never changed. Specify the stores of all
    members of one broker group, and the most complete one is imported.
    """
    from dledger_py.migration.offline.broker_conf import BrokerConf, read_broker_conf
    from dledger_py.migration.offline.store_import import ImportOptions, import_store

    conf = BrokerConf() if broker_conf is None else read_broker_conf(broker_conf)
    try:
        names = [name.strip() for name in members.split(",")]
        options = ImportOptions(members=names, conf=conf, **arguments)
    except ValueError as error:
        fail(str(error), USAGE)
    with progress_reporter(as_json=as_json) as progress:
        result = import_store(options, now_ms=time.time_ns() // 1_000_000, progress=progress)
    document = _as_document(options, result)
    if as_json:
        print_json(document)
        return
    _print_findings(document)
    if options.dry_run:
        say("This was a dry run. Nothing was written.")
    else:
        _print_next_steps(options, document)


def _as_document(options: ImportOptions, result: ImportResult) -> dict[str, Any]:
    plan, pending, metadata = result.plan, result.plan.pending, result.plan.metadata
    directories = (
        {} if options.into is None else {m: str(options.into / m) for m in options.members}
    )
    return {
        "store": str(result.source.store.directory),
        "metadataStore": str(result.source.metadata_directory),
        "reason": result.source.reason,
        "dryRun": options.dry_run,
        "verified": not options.dry_run,
        "cluster": options.cluster_id,
        "clusterName": result.cluster_name,
        "group": result.broker_name,
        "directories": directories,
        "topics": len(metadata.topics),
        "consumerGroups": len(metadata.groups),
        "offsets": len(plan.offsets),
        "users": len(metadata.users),
        "liteTopics": len(plan.selection.lite_topics),
        "messages": plan.messages,
        "messageBytes": plan.message_bytes,
        "pending": {
            "delayed": pending.delayed,
            "retries": pending.retries,
            "timers": pending.timers,
            "transactions": pending.transactions,
            "pops": pending.pops,
        },
        "memberBytes": plan.member_bytes,
        "requiredBytes": result.required_bytes,
        "freeBytes": result.free_bytes,
        "notes": list(result.notes),
        "queues": [
            {
                "topic": topic,
                "queueId": queue_id,
                "minOffset": offsets.start,
                "maxOffset": offsets.stop,
                "checksum": f"{plan.selection.checksum((topic, queue_id)):08x}",
            }
            for (topic, queue_id), offsets in sorted(plan.selection.ranges.items())
        ],
        "movedOffsets": [
            {
                "group": key[0],
                "topic": key[1],
                "queueId": key[2],
                "from": old,
                "to": plan.offsets[key],
            }
            for key, old in sorted(plan.moved_offsets.items())
        ],
        "leftOut": dict(plan.selection.left_out),
    }


def _print_findings(document: dict[str, Any]) -> None:
    say(f"source: {document['store']}, broker group {document['group']}")
    if document["reason"]:
        say(f"  {document['reason']}")
    say(
        "definitions: {topics:,} topics, {liteTopics:,} lite topics, {consumerGroups:,} consumer "
        "groups, {offsets:,} consumer offsets, {users:,} users".format_map(document)
    )
    say(
        f"messages: {document['messages']:,} in {len(document['queues']):,} queues, "
        f"{_size(document['messageBytes'])}"
    )
    say(
        "pending: {delayed:,} delayed messages, {timers:,} timers, {retries:,} retries, "
        "{transactions:,} transactions, {pops:,} unacknowledged pops".format_map(
            document["pending"]
        )
    )
    required, free = document["requiredBytes"], document["freeBytes"]
    space = f"space: {_size(document['memberBytes'])} per member, {_size(required)} in total"
    if free is not None:
        space += f"; {'only ' if free < required else ''}{_size(free)} free"
    say(space)
    for note in document["notes"]:
        say(f"note: {printable(note)}", style="yellow")


def _print_next_steps(options: ImportOptions, document: dict[str, Any]) -> None:
    say("verified: the count and the checksum of every queue match the source", style="green")
    say("Copy each directory to its member's machine, and add these settings to its broker.toml:")
    say(f'  cluster_name = "{document["clusterName"]}"')
    say(f'  cluster_id = "{document["cluster"]}"')
    say(f'  broker_name = "{document["group"]}"')
    if options.delay_levels or options.conf.delay_levels:
        say(f'  delay_levels = "{options.levels}"')
    if options.conf.retention_hours:
        say(f"  retention_hours = {options.conf.retention_hours}")
    say("Set members and namesrv too. Then run:")
    for member, directory in document["directories"].items():
        say(f"  {program()} broker -c broker.toml --set node={member} --set data_dir={directory}")


def _size(size_bytes: int) -> str:
    return f"{size_bytes / (1 << 20):,.1f} MiB"
