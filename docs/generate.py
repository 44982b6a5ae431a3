"""Rewrites the tables of the manual that are generated from the code.

    python docs/generate.py

A page requests a table with the lines `<!-- generated: NAME -->` and `<!-- end -->`, where NAME is
a key of `TABLES` and may be followed by an argument. The rest of the page is written by hand.

See also: `requests.toml` has what the code does not declare about each request, and
`tests/docs/test_generated.py` fails if a page is out of date.
"""

import re
import sys
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, get_type_hints

import attrs
import click

DOCS = Path(__file__).parent
sys.path.insert(0, str(DOCS.parent))

from chaos.sim.search.model.limitations import Limitation  # noqa: E402
from dledger_py.access.permissions import MESSAGE_RULES, RULES  # noqa: E402
from dledger_py.broker.admin.unsupported import UNSUPPORTED  # noqa: E402
from dledger_py.broker.admin.whole_group import LEADER_READ_CODES  # noqa: E402
from dledger_py.cli.main import cli  # noqa: E402
from dledger_py.namesrv.app import NameServer  # noqa: E402
from dledger_py.namesrv.config import NamesrvConfig  # noqa: E402
from dledger_py.raft import follower_log, rules  # noqa: E402
from dledger_py.raft.roles import ROLES  # noqa: E402
from dledger_py.raft.types import MESSAGES  # noqa: E402
from dledger_py.remoting.wire import schema  # noqa: E402
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode  # noqa: E402
from tests.remoting.declarations import find_request_variant, import_commands  # noqa: E402

Row = tuple[object, ...]

REQUESTS = tomllib.loads((DOCS / "requests.toml").read_text())
GENERATED = re.compile(r"^(<!-- generated: (.+?) -->\n).*?^(<!-- end -->)$", re.M | re.S)
TYPE_NAMES: dict[Any, str] = {str: "str", int: "long", schema.Int32: "int", bool: "bool"}


def pages() -> list[Path]:
    """Return the pages that contain a generated table."""
    return sorted(page for page in DOCS.rglob("*.md") if GENERATED.search(page.read_text()))


def regenerate(text: str) -> str:
    """Return the text of a page with current tables."""

    def replace(match: re.Match[str]) -> str:
        name, *arguments = match[2].split()
        return f"{match[1]}\n{_markdown(TABLES[name](*arguments))}\n{match[3]}"

    return GENERATED.sub(replace, text)


def _markdown(rows: Iterable[Row]) -> str:
    titles, *lines = (
        "| " + " | ".join(str(cell).replace("|", r"\|") for cell in row) + " |\n" for row in rows
    )
    return "".join((titles, "|---" * (titles.count("|") - 1) + "|\n", *lines))


def _first_sentence(docstring: str | None) -> str:
    paragraph = " ".join((docstring or "").strip().partition("\n\n")[0].split())
    return re.split(r"(?<=\.) ", paragraph)[0]


# --- requests


def requests() -> Iterator[Row]:
    """List every request code that this project sends or serves."""
    import_commands()
    yield "Code", "Request", "Served by", "Permissions", "Description", "Fields"
    for code in sorted(RequestCode):
        variant = find_request_variant(code)
        assert variant is not None, f"{code.name} has no request class"
        is_alias = code != variant.request.code
        summary = (
            f"Like {int(variant.request.code)}."
            if is_alias
            else _first_sentence(variant.request.__doc__)
        )
        yield (
            int(code),
            code.name,
            _served_by(code),
            "; ".join(map(str, RULES[code])) or "A valid signature",
            f"{summary} {' '.join(REQUESTS['notes'].get(code.name, '').split())}".strip(),
            _short_names(variant) if is_alias else _request_fields(variant),
        )


def _served_by(code: RequestCode) -> str:
    servers = {
        "Leader": code.name in REQUESTS["leader"],
        "Member †" if code in LEADER_READ_CODES else "Member": code.name in REQUESTS["member"],
        "Name server": code in _name_server_codes(),
        "Client": code.name in REQUESTS["client"],
    }
    return ", ".join(server for server, serves in servers.items() if serves)


@cache
def _name_server_codes() -> frozenset[int]:
    with TemporaryDirectory() as folder:
        return frozenset(NameServer(NamesrvConfig(data_dir=Path(folder))).server._routes.by_code)


def _request_fields(variant: schema.RequestVariant) -> str:
    request, reply = variant.request, schema.reply_type(variant.request)
    parts = [f"`{request.__module__.rpartition('.')[2]}.{request.__name__}`"]
    parts += [_fields(request, variant.names)]
    if reply is not None and (reply_fields := _fields(reply, schema.wire_names(reply))):
        parts += ["→", reply_fields]
    return " ".join(filter(None, parts))


def _fields(header: type[schema.Header], wire_names: Mapping[str, str]) -> str:
    hints = get_type_hints(header, include_extras=True)
    return ", ".join(
        f"{wire_names[field.name]}:{TYPE_NAMES[schema.value_type(hints[field.name])[0]]}"
        + ("!" if field.default is attrs.NOTHING else "")
        for field in attrs.fields(header)
    )


def _short_names(variant: schema.RequestVariant) -> str:
    usual = schema.wire_names(variant.request)
    return ", ".join(
        f"{name}={usual[attribute]}"
        for attribute, name in variant.names.items()
        if name != usual[attribute]
    )


def unsupported_requests() -> Iterator[Row]:
    """List the requests that a broker rejects by name."""
    yield "Code", "Feature", "Reason or alternative"
    for code, request in sorted(UNSUPPORTED.items()):
        what, instead = (text[0].upper() + text[1:] for text in (request.what, request.instead))
        yield code, what, f"{instead}."


def message_permissions() -> Iterator[Row]:
    """List the requests that also need a permission on each message's original topic."""
    yield "Request", "Permission on the message's topic", "Result without the permission"
    for code, rule in sorted(MESSAGE_RULES.items()):
        yield RequestCode(code).name, *rule


def result_codes() -> Iterator[Row]:
    """List the response codes."""
    yield "Code", "Name"
    yield from ((int(code), code.name) for code in ResponseCode)


# --- commands


def commands(group: str = "") -> Iterator[Row]:
    """List the commands of a group, or the commands that belong to no group."""
    yield "Command", "Description"
    for name, command in sorted(cli.commands.items()):
        if name == group if isinstance(command, click.Group) else not group:
            yield from _command_rows(name, command)


def _command_rows(path: str, command: click.Command) -> Iterator[Row]:
    if command.hidden:
        return
    if not isinstance(command, click.Group) or command.invoke_without_command:
        yield f"`{path}`", command.get_short_help_str(limit=200)
    for name, child in sorted(getattr(command, "commands", {}).items()):
        yield from _command_rows(f"{path} {name}", child)


# --- consensus

RULE_DESCRIPTIONS: dict[rules.Rule, str] = {
    rules.handle_pre_vote: "grant or deny",
    rules.refuse_pre_vote: "deny",
    rules.count_pre_vote: "count the pre-vote",
    rules.handle_vote_request: "grant or deny",
    rules.refuse_vote: "deny",
    rules.count_vote: "count the vote",
    rules.retry_election_soon: "retry the election soon",
    rules.campaign_immediately: "start an election",
    rules.advance_match: "advance the match index",
    rules.probe_lower: "probe an earlier index",
    rules.ignore: "·",
    rules.impossible: "impossible",
    follower_log.handle_append_entries: "append or reject",
    follower_log.handle_too_far_behind: "resume or copy the log",
    follower_log.refuse_stale_append: "reject",
}


def raft_rules() -> Iterator[Row]:
    """List each message type's rule in each role, and its rule if it is from an older term."""
    yield "Message", *(role.__name__ for role in ROLES), "Stale term (any role)"
    for message in MESSAGES:
        applied = (*(rules.RULES[role, message] for role in ROLES), rules.STALE[message])
        yield message.__name__, *(RULE_DESCRIPTIONS[rule] for rule in applied)


# --- limitations


def limitations() -> Iterator[Row]:
    """List the situations in which the generated search accepts that a promise is not kept."""
    yield "Situation", "Effect", "Remedy"
    yield from (limitation.value for limitation in Limitation)


TABLES: dict[str, Callable[..., Iterable[Row]]] = {
    table.__name__: table
    for table in (
        requests,
        unsupported_requests,
        message_permissions,
        result_codes,
        commands,
        raft_rules,
        limitations,
    )
}

if __name__ == "__main__":
    for page in pages():
        page.write_text(regenerate(page.read_text()))
