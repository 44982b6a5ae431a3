"""The `dledger migrate` group, and the commands that guide an operator through a live migration."""

import shlex
from collections.abc import Awaitable, Callable, Mapping
from functools import wraps
from pathlib import Path
from typing import Any, Final, Literal

import click
import trio
from attrs import asdict, define, evolve, field, frozen

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin.access import plain_acl
from dledger_py.admin.wording import listing
from dledger_py.cli.admin.command_group import new_admin
from dledger_py.cli.migrate.offline import import_command
from dledger_py.cli.options.connection import (
    are_name_servers_given,
    name_servers_option,
    run_requests,
    security_options,
    selected_key_file,
    selected_name_servers,
)
from dledger_py.cli.options.declarations import JSON, combined, usage_errors
from dledger_py.cli.options.quantities import Duration
from dledger_py.cli.terminal.exits import DONE, FAILED
from dledger_py.cli.terminal.output import hint, print_json, printable, program, say
from dledger_py.cli.terminal.remainders import print_remainders
from dledger_py.client.errors import ResponseError
from dledger_py.migration.errors import MigrationRefused, has_java_names, without_java_names
from dledger_py.migration.live import steps
from dledger_py.migration.live.cluster_view import Migration, UserOptions
from dledger_py.migration.live.ordered_topics import Ordering
from dledger_py.migration.live.status import Phase, Status, read_status
from dledger_py.values.durations import format_duration

SETTLE_S: Final = 60.0
"""By default, Java clients fetch routes every 30 s and rebalance every 20 s."""

REQUEST_TIMEOUT_S: Final = 15.0
"""A broker waits up to ten seconds for a consumer when it relays a request."""

_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)

_OPTIONS: Final = combined(
    click.option("--from", "source", required=True, metavar="GROUP", help="The old broker group."),
    click.option("--to", "target", required=True, metavar="GROUP", help="The new broker group."),
    click.option(
        "--ordered", multiple=True, metavar="TOPIC", help="Treat a topic as ordered. Repeatable."
    ),
    click.option(
        "--unordered",
        multiple=True,
        metavar="TOPIC",
        help="Move a topic without a pause, even if it appears to be ordered. Repeatable.",
    ),
    click.option(
        "--abandon",
        "abandoned",
        multiple=True,
        metavar="NAME",
        help="Accept the loss of the remaining messages of a topic or consumer group. Repeatable.",
    ),
    click.option(
        "--settle",
        "settle_s",
        type=Duration(max_days=1),
        default=SETTLE_S,
        show_default=True,
        help="The time that your clients need to notice a changed route and to rebalance.",
    ),
    click.option(
        "--key-file",
        type=_FILE,
        help="The cluster key of our brokers, with which their users are read and created.",
    ),
    click.option(
        "--plain-acl",
        "acl_files",
        multiple=True,
        type=_FILE,
        help="A plain_acl.yml file of the group that uses ACL 1.0. Repeatable.",
    ),
    click.option(
        "--policies",
        type=click.Choice(["enforced", "ignored"]),
        help="Whether policies apply to users of an old group that does not enforce them itself.",
    ),
    click.option(
        "--clients-sign",
        is_flag=True,
        help="Confirm that no client or proxy depends on unsigned access or on a whitelist.",
    ),
    click.option(
        "--accept-user",
        "accepted_users",
        multiple=True,
        metavar="NAME",
        help="Accept that a user's secret or rights differ in the new group. Repeatable.",
    ),
    JSON,
)

_PAUSED: Final = click.option(
    "--producers-paused",
    "is_paused",
    is_flag=True,
    help="Also move the ordered topics, whose producers you have paused.",
)


@frozen(kw_only=True)
class _Arguments:
    """The arguments that all steps share."""

    source: str
    target: str
    ordered: tuple[str, ...]
    unordered: tuple[str, ...]
    abandoned: tuple[str, ...]
    settle_s: float
    key_file: Path | None
    acl_files: tuple[Path, ...]
    policies: Literal["enforced", "ignored"] | None
    clients_sign: bool
    accepted_users: tuple[str, ...]
    as_json: bool

    def run[T](self, step: Callable[[Migration], Awaitable[T]]) -> T:
        users = self._user_options()
        migration = Migration(
            admin=evolve(new_admin(), timeout_s=REQUEST_TIMEOUT_S),
            source=self.source,
            target=self.target,
            settle_s=self.settle_s,
            ordered=frozenset(self.ordered),
            unordered=frozenset(self.unordered),
            abandoned=frozenset(self.abandoned),
            users=users,
        )
        try:
            return run_requests(step, migration)
        except ResponseError as error:
            if not has_java_names(error.remark):
                raise
            raise MigrationRefused(
                f"RocketMQ refused a request ({without_java_names(error.remark)}); if it checks "
                "clients, pass the keys of one of its administrators with --credentials-file"
            ) from error

    def _user_options(self) -> UserOptions:
        with usage_errors("--key-file"):
            key_file = self.key_file or selected_key_file()
            keys = ClusterKeys.read(key_file) if key_file else None
        files = []
        for path in self.acl_files:
            try:
                files.append(plain_acl.read(path))
            except plain_acl.InvalidAclFile as error:
                raise click.BadParameter(f"{path}: {error}", param_hint="--plain-acl") from None
        return UserOptions(
            keys=keys,
            plain_acls=tuple(files),
            policies=self.policies,
            clients_sign=self.clients_sign,
            accepted=frozenset(self.accepted_users),
        )

    def command(self, step: str, *flags: str) -> str:
        """Return the command line for another step with the same arguments."""
        words = [program(), "migrate", "live", *step.split()]
        words += ["--from", self.source, "--to", self.target]
        if are_name_servers_given() or isinstance(selected_name_servers(), str):
            words += ["-n", str(selected_name_servers())]  # A URL is shown without its secret.
        security = security_options()
        for option, values in (
            ("--credentials-file", [security["credentials_file"]]),
            ("--tls-ca", [security["tls"]]),
            ("--ordered", self.ordered),
            ("--unordered", self.unordered),
            ("--abandon", self.abandoned),
            ("--settle", [format_duration(self.settle_s) if self.settle_s != SETTLE_S else None]),
            ("--key-file", [self.key_file]),
            ("--plain-acl", self.acl_files),
            ("--policies", [self.policies]),
            ("--accept-user", self.accepted_users),
        ):
            words += [word for value in values if value for word in (option, str(value))]
        for flag, is_set in (("--clients-sign", self.clients_sign), ("--json", self.as_json)):
            words += [flag] if is_set else []
        return shlex.join([*words, *flags])


@define
class _Output:
    """Prints a step's sentences as they come, or collects them for one JSON document."""

    as_json: bool
    _messages: list[str] = field(factory=list)

    def __enter__(self) -> _Output:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:  # There is no document, but the operator must learn what was changed.
            for message in self._messages:
                hint(message)

    def report(self, sentence: str) -> None:
        if self.as_json:
            self._messages.append(sentence)
        else:
            _report(sentence)

    def finish(
        self, command: str, ordered: Mapping[str, Ordering], *, must_pause: bool = False
    ) -> None:
        """Show the ordered topics that have yet to move, and the next command."""
        if self.as_json:
            print_json(
                {
                    "messages": self._messages,
                    "ordered": {topic: ordering.reason for topic, ordering in ordered.items()},
                    "pause": list(ordered) if must_pause else [],
                    "next": command,
                }
            )
            return
        for topic, ordering in ordered.items():
            _report(f"{topic} is treated as ordered, because {ordering.reason}.")
        if must_pause:
            topics = ", ".join(ordered)
            _report(f"Pause the producers of {topics} now, and keep the consumers running.")
        say(f"Next: {command}")


def _shared_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options of `_Arguments`, and pass them to the command as its first argument."""

    @wraps(command)
    def run(**options: Any) -> None:
        arguments = _Arguments(**{key: options.pop(key) for key in _Arguments.__annotations__})
        if arguments.source == arguments.target:
            raise click.UsageError("--from and --to must name different broker groups")
        if both := sorted(set(arguments.ordered) & set(arguments.unordered)):
            raise click.UsageError(f"{both[0]} cannot be both --ordered and --unordered")
        command(arguments, **options)

    return _OPTIONS(name_servers_option(run))


@click.group(commands=[import_command])
def migrate() -> None:
    """Migrate from Apache RocketMQ, either offline or while it is running."""


@migrate.group()
def live() -> None:
    """Move the traffic of one broker group to another without downtime.

    Both groups must be registered with the same name servers. Start with `status`. Every step
    prints the next one, and is safe to repeat.
    """


@live.command()
@_shared_options
def prepare(arguments: _Arguments) -> None:
    """Copy the definitions to the new group. Producers are not affected."""
    with _Output(arguments.as_json) as output:
        ordered = arguments.run(lambda migration: steps.prepare(migration, output.report))
    output.finish(arguments.command("switch"), ordered)


@live.command()
@_shared_options
@_PAUSED
def switch(arguments: _Arguments, is_paused: bool) -> None:
    """Direct the producers to the new group.

    Ordered topics are moved only with --producers-paused.
    """
    with _Output(arguments.as_json) as output:
        left = arguments.run(
            lambda migration: steps.switch(migration, output.report, is_paused=is_paused)
        )
    if left:
        output.finish(arguments.command("switch", "--producers-paused"), left, must_pause=True)
    else:
        output.finish(arguments.command("status"), {})


@live.command()
@click.argument("step", type=click.Choice(["switch", "prepare"]))
@_shared_options
@_PAUSED
def undo(arguments: _Arguments, step: str, is_paused: bool) -> None:
    """Undo a step. Give --from and --to as you did for that step.

    `undo switch` directs the producers back to the old group. `undo prepare` hides the queues of
    the new group from consumers, once they are drained.
    """
    left: Mapping[str, Ordering] = {}
    with _Output(arguments.as_json) as output:
        if step == "prepare":
            arguments.run(lambda migration: steps.undo_prepare(migration, output.report))
        else:
            left = arguments.run(
                lambda migration: steps.undo_switch(migration, output.report, is_paused=is_paused)
            )
    if left:
        output.finish(arguments.command("undo switch", "--producers-paused"), left, must_pause=True)
        return
    exchanged = evolve(arguments, source=arguments.target, target=arguments.source)
    output.report(f"Do not stop {arguments.target} until the next command says that you can.")
    output.finish(exchanged.command("status"), {})


@live.command()
@_shared_options
@click.option(
    "--wait",
    "wait_s",
    type=Duration(),
    default=0,
    help="Keep checking for this long while the old group is draining.",
)
def status(arguments: _Arguments, wait_s: float) -> None:
    """Show what is left on the old group, and whether it can be stopped.

    The exit code is 0 only if the old group can be stopped. To confirm this, the command watches
    the group for the --settle time. It changes nothing.
    """

    async def poll(migration: Migration) -> Status:
        deadline = trio.current_time() + wait_s
        while True:
            progress = await read_status(migration)
            if progress.phase is not Phase.DRAINING or trio.current_time() >= deadline:
                return progress

    progress = arguments.run(poll)
    can_stop = progress.phase is Phase.DRAINED
    next_command = {
        Phase.UNPREPARED: arguments.command("prepare"),
        Phase.PREPARED: arguments.command("switch"),
        Phase.ORDERED_TOPICS_LEFT: arguments.command("switch", "--producers-paused"),
        Phase.DRAINING: arguments.command("status", "--wait", "1h"),
    }.get(progress.phase, "")
    if arguments.as_json:
        print_json({"can_stop": can_stop, **_as_json(progress), "next": next_command or None})
    elif can_stop:
        say(f"{arguments.source} is drained. You can stop it now.", style="green")
    else:
        _show(arguments, progress)
        must_pause = progress.phase is Phase.ORDERED_TOPICS_LEFT
        _Output(as_json=False).finish(next_command, progress.ordered, must_pause=must_pause)
    raise click.exceptions.Exit(DONE if can_stop else FAILED)


def _report(sentence: str) -> None:
    say(printable(sentence))


def _show(arguments: _Arguments, progress: Status) -> None:
    say(f"Do not stop {arguments.source} yet (phase: {progress.phase}).", style="yellow")
    if progress.unprepared:
        _report(f"{arguments.target} lacks these definitions: {listing(progress.unprepared)}.")
    if progress.unmoved:
        _report(f"{arguments.source} receives the writes of {listing(progress.unmoved)}.")
    if progress.remainders:
        print_remainders(progress.remainders)


def _as_json(progress: Status) -> dict[str, object]:
    return {
        "phase": progress.phase,
        "unprepared": progress.unprepared,
        "unmoved": progress.unmoved,
        "ordered": {topic: ordering.reason for topic, ordering in progress.ordered.items()},
        "left": [asdict(remainder) for remainder in progress.remainders],
    }
