"""The list of the top-level commands, and the command group that imports each one on first use.

The help and the shell completion of `dledger` itself use only this list, so they import no command.
"""

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any, Final, NamedTuple

import click
from click.shell_completion import CompletionItem

from dledger_py.cli.sections import TOP_SECTIONS, SectionedGroup


class Entry(NamedTuple):
    """Where a top-level command is defined. The modules are relative to `dledger_py.cli`."""

    module: str
    attribute: str
    summary: str
    """The first line of the command's docstring."""
    subcommand_modules: tuple[str, ...] = ()
    """Further modules, which add subcommands to the command when they are imported."""


_ADMIN_MODULES: Final = (
    *("admin.brokers", "admin.chunks", "admin.clients", "admin.consumer_groups"),
    *("admin.dead_letters", "admin.job_actions", "admin.jobs", "admin.lite_topics"),
    *("admin.members", "admin.message_states", "admin.messages", "admin.offsets", "admin.quotas"),
    *("admin.repair", "admin.resize", "admin.retire", "admin.spread", "admin.topics"),
    "admin.transactions",
)

COMMANDS: Final = {
    "dev": Entry("processes.dev", "dev", "Run a development broker in a single process."),
    "cluster": Entry("processes.cluster", "cluster", "Run a cluster on this machine."),
    "send": Entry("send", "send", "Send a message to TOPIC."),
    "consume": Entry("consume", "consume", "Print the messages of TOPIC as they arrive."),
    "worker": Entry(
        "processes.worker", "worker", "Run the message handlers of a Python application."
    ),
    "use": Entry("options.connection", "use", "Select the cluster for later commands."),
    "health": Entry("health", "health", "Check the health of a cluster."),
    "events": Entry("events", "events", "List recent events of all running members, oldest first."),
    "tree": Entry("tree", "tree", "Show the supervised tasks of every member and name server."),
    "console": Entry(
        "processes.console", "console", "Run the web console until Ctrl-C is pressed."
    ),
    "admin": Entry(
        "admin.command_group",
        "admin",
        "Inspect and change a cluster with mqadmin-style commands.",
        _ADMIN_MODULES,
    ),
    "access": Entry(
        "access.command_group",
        "access",
        "Manage users and their permissions.",
        ("access.keys", "access.policies", "access.users"),
    ),
    "log": Entry("log.inspection", "log", "Inspect, back up and restore member logs."),
    "export": Entry(
        "definitions", "export_definitions", "Export topics, consumer groups and quotas to FILE."
    ),
    "import": Entry(
        "definitions", "import_definitions", "Create or update topics, groups and quotas from FILE."
    ),
    "migrate": Entry(
        "migrate.live",
        "migrate",
        "Migrate from Apache RocketMQ, either offline or while it is running.",
    ),
    "machine": Entry(
        "machine.changes",
        "machine",
        "Set up, back up, add, replace or remove the machines of a cluster.",
    ),
    "site": Entry(
        "site.switching", "site", "Show, switch to or promote a standby site.", ("site.export",)
    ),
    "broker": Entry(
        "processes.servers", "broker", "Run one member of a broker group until Ctrl-C is pressed."
    ),
    "namesrv": Entry("processes.servers", "namesrv", "Run a name server until Ctrl-C is pressed."),
    "proxy": Entry(
        "processes.servers", "proxy", "Run a proxy for gRPC clients until Ctrl-C is pressed."
    ),
}


class _LazyCommands(Mapping[str, click.Command]):
    """The commands by name. Looking one up imports its modules."""

    def __getitem__(self, name: str) -> click.Command:
        entry = COMMANDS[name]
        for module in entry.subcommand_modules:
            import_module(f"dledger_py.cli.{module}")
        command: click.Command = getattr(
            import_module(f"dledger_py.cli.{entry.module}"), entry.attribute
        )
        return command

    def __iter__(self) -> Iterator[str]:
        return iter(COMMANDS)

    def __len__(self) -> int:
        return len(COMMANDS)


class TopGroup(SectionedGroup):
    sections = TOP_SECTIONS

    def __init__(self, **attributes: Any) -> None:
        super().__init__(commands=_LazyCommands(), **attributes)  # type: ignore[arg-type]

    def listed_commands(self) -> Mapping[str, click.Command]:
        """Return stand-ins that have only a summary, so that no command is imported."""
        return {name: click.Command(name, help=entry.summary) for name, entry in COMMANDS.items()}

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        commands = [
            CompletionItem(name, help=command.get_short_help_str())
            for name, command in sorted(self.listed_commands().items())
            if name.startswith(incomplete)
        ]
        options = click.Command.shell_complete(self, ctx, incomplete)
        return commands + options
