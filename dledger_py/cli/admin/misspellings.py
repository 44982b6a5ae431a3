"""Adds similar names to the error of any command that was given a name which does not exist.

The names are looked up only after the command has failed, so that success costs no requests. A
command that would otherwise succeed with an unknown name calls `admin.names.require` itself.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import wraps
from typing import Any, Final

import click

from dledger_py.admin import Admin, names
from dledger_py.admin.names import Kind
from dledger_py.cli.options.connection import run_requests
from dledger_py.cli.terminal.exits import FAILED
from dledger_py.cli.terminal.output import hint
from dledger_py.client.errors import AUTH_ERRORS, Refused, Unreachable

_KINDS: Final[Mapping[str, Kind]] = {
    "topic": Kind.TOPIC,
    "topics": Kind.TOPIC,
    "parent": Kind.TOPIC,
    "group": Kind.CONSUMER_GROUP,
    "user": Kind.USER,
    "broker": Kind.BROKER_GROUP,
    "brokers": Kind.BROKER_GROUP,
    "broker_name": Kind.BROKER_GROUP,
    "node": Kind.MEMBER,
}
"""What a parameter names, unless `_KINDS_BY_COMMAND` says otherwise."""

_KINDS_BY_COMMAND: Final[Mapping[str, Mapping[str, Kind | None]]] = {
    "cloneGroupOffset": {"source": Kind.CONSUMER_GROUP, "destination": Kind.CONSUMER_GROUP},
    "repairDefinitions": {"source": Kind.BROKER_GROUP},
    "resizeTopic": {"add": Kind.BROKER_GROUP, "remove": Kind.BROKER_GROUP},
    "retireBrokerGroup": {"name": Kind.BROKER_GROUP},
    "update-user": {"name": Kind.USER},
    "delete-user": {"name": Kind.USER},
    # These names need not exist.
    "updateTopic": {"topic": None},
    "updateSubGroup": {"group": None},
    "addMember": {"node": None},
    "producerConnection": {"group": None},
}


def suggesting_names(
    command: Callable[..., None], new_admin: Callable[[], Admin]
) -> Callable[..., None]:
    """Decorate a command that connects to a cluster."""

    @wraps(command)
    def run(*arguments: Any, **options: Any) -> None:
        try:
            command(*arguments, **options)
        except Refused as error:
            is_explained = isinstance(error, (Unreachable, *AUTH_ERRORS)) or "?" in error.hint
            if not is_explained and (text := run_requests(_suggestions, new_admin(), options)):
                error.hint = text  # Other advice, such as creating the topic, would mislead.
            raise
        except SystemExit as end:
            if end.code == FAILED and (text := run_requests(_suggestions, new_admin(), options)):
                hint(text)
            raise

    return run


async def _suggestions(admin: Admin, options: Mapping[str, Any]) -> str:
    texts = [
        f"there is no {kind} {name!r}; {names.did_you_mean(similar)}"
        for kind, name in _given_names(options)
        if (similar := await names.alternatives(admin, kind, name))
    ]
    return " ".join(texts)


def _given_names(options: Mapping[str, Any]) -> Iterator[tuple[Kind, str]]:
    kinds = {**_KINDS, **_KINDS_BY_COMMAND.get(click.get_current_context().command.name or "", {})}
    for parameter, value in options.items():
        if kind := kinds.get(parameter):
            for name in value if isinstance(value, tuple) else (value,):
                if isinstance(name, str) and ":" not in name:  # It may be an address instead.
                    yield kind, name
