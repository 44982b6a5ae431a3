"""The `dledger tree` command, which shows the supervised tasks of members and name servers."""

from collections.abc import Sequence

import click

from dledger_py.admin.task_trees import ServerTree
from dledger_py.cli.admin.command_group import common_options, run_admin
from dledger_py.cli.terminal.output import (
    Field,
    as_document,
    print_json,
    print_records,
    printable,
    say,
)
from dledger_py.remoting.commands.tasks import TaskState

TASK = (
    Field("name", "Task", "name", text=lambda task: "  " * len(task.parents) + task.name),
    Field("parents", "", "parents"),
    Field("state", "State", "state", text=lambda task: task.state + ", failing" * task.is_failing),
    Field("failing", "", "is_failing"),
    Field("restarts", ">Restarts", "restarts"),
    Field("lastError", "Last Error", "last_error"),
)

SERVER = (
    Field("kind", "", lambda server: "member" if server.broker_name else "name server"),
    Field("brokerName", "", "broker_name"),
    Field("node", "", "node"),
    Field("address", "", "address"),
    Field("error", "", lambda server: server.absence or None),
)


@click.command()
@click.option(
    "-b",
    "--brokerName",
    "broker_name",
    metavar="NAME",
    help="Show only this broker group's members.",
)
@click.option("--node", metavar="NAME", help="Show only the members that have this name.")
@click.option("--crashed", is_flag=True, help="Show only the tasks that have crashed.")
@common_options
def tree(broker_name: str | None, node: str | None, crashed: bool, as_json: bool) -> None:
    """Show the supervised tasks of every member and name server.

    Each task is listed with its state, its restarts and its last error. The exit code is 1 if a
    server does not respond.
    """
    servers = _selected(run_admin(lambda admin: admin.task_trees()), broker_name, node)
    documents = []
    for number, server in enumerate(servers):
        tasks = _crashed(server.tasks) if crashed else server.tasks
        if as_json:
            listed = [as_document(task, TASK) for task in tasks]
            documents.append(as_document(server, SERVER) | {"tasks": listed})
            continue
        if number:
            say()
        _print_server(server, tasks)
    if as_json:
        print_json(documents)
    if any(server.failure for server in servers):
        raise click.exceptions.Exit(1)


def _selected(
    servers: Sequence[ServerTree], broker_name: str | None, node: str | None
) -> list[ServerTree]:
    selected = [
        server
        for server in servers
        if broker_name in (None, server.broker_name) and node in (None, server.node)
    ]
    if not selected:
        members = ", ".join(server.server for server in servers if server.broker_name) or "none"
        raise click.ClickException(f"there is no such member (members: {printable(members)})")
    return selected


def _crashed(tasks: Sequence[TaskState]) -> list[TaskState]:
    """Return the tasks that have crashed, and the branches that contain them."""
    paths = [f"{task.path}/" for task in tasks if task.last_error]
    return [task for task in tasks if any(path.startswith(f"{task.path}/") for path in paths)]


def _print_server(server: ServerTree, tasks: Sequence[TaskState]) -> None:
    if tasks:
        say(printable(server.server), style="bold")
        print_records(tasks, TASK, as_json=False)
    else:
        say(printable(f"{server.server}: {server.absence or 'no task has crashed'}"))
