"""Reads RocketMQ's `plain_acl.yml` (ACL 1.0) as users and policy entries that decide alike.

Invariants:
- Values are taken as they are written: the secret 01234567 is no octal number.
- Errors and notes name lines, and quote no unchecked text: a wrong indent moves a secret.
- The permission of a named topic or group replaces the default one for all actions.

Source: PlainPermissionChecker and Permission of ACL 1.0, and AuthMigrator.
"""

import copy
import difflib
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import yaml
from attrs import field, frozen

from dledger_py.access.policies import parse_resource
from dledger_py.access.users import check_name, check_secret
from dledger_py.admin.access import AccessAdmin, PolicyEntry, entries_for
from dledger_py.runtime.text_files import NotText, read_text
from dledger_py.runtime.toml_errors import FENCES

ACTIONS: Final[dict[str, tuple[str, ...]]] = {
    "DENY": (),
    "PUB": ("Pub",),
    "SUB": ("Sub", "Get"),  # consumers ask for offsets, which ACL 1.0 does not check
    "PUB|SUB": ("Pub", "Sub", "Get"),
    "SUB|PUB": ("Pub", "Sub", "Get"),
}

_FILE_KEYS: Final = ("accounts", "globalWhiteRemoteAddresses", "dataVersion")
_ACCOUNT_KEYS: Final = (
    *("accessKey", "secretKey", "admin", "whiteRemoteAddress"),
    *("defaultTopicPerm", "defaultGroupPerm", "topicPerms", "groupPerms"),
)
_STANDARD_TAG: Final = "tag:yaml.org,2002:"
_WHITE: Final = "is not carried over: clients at these addresses need keys and permissions, too"


class InvalidAclFile(ValueError):
    """Refused: the file cannot be read with certainty, so none of it is used."""


@frozen(kw_only=True)
class PlainAccount:
    """One account of the file."""

    name: str
    secret_key: str = field(repr=False)
    super_user: bool
    entries: tuple[PolicyEntry, ...]


@frozen
class PlainAcl:
    """What a file says."""

    accounts: tuple[PlainAccount, ...]
    notes: tuple[str, ...]
    """What is not carried over, or may not be what its author meant."""


def read(path: Path) -> PlainAcl:
    """**Raises** InvalidAclFile, OSError."""
    try:
        return from_text(read_text(path))
    except NotText as error:  # its message may quote a line
        line = re.match(r"line \d+: ", str(error))
        raise InvalidAclFile(
            f"{line[0] if line else ''}no Unicode text: save the file as UTF-8"
        ) from None


def from_text(text: str) -> PlainAcl:
    """**Raises** InvalidAclFile."""
    # Tabs at a line's end are blanks to YAML, and errors to PyYAML.
    text = "\n".join(line.rstrip(" \t") for line in text.split("\n"))
    try:
        return _Reader().file(yaml.compose(text, yaml.SafeLoader))
    except (yaml.YAMLError, RecursionError) as error:  # PyYAML's messages quote the text
        mark = getattr(error, "problem_mark", None)
        where = f"line {mark.line + 1}, column {mark.column + 1}: " if mark else ""
        if mark and "".join(text.split("\n")[mark.line : mark.line + 1]).startswith(FENCES):
            raise InvalidAclFile(f"{where}this is the fence of a code block; delete it") from None
        raise InvalidAclFile(
            f"{where}no valid YAML. Look for tabs and no-break spaces, and put values with special"
            " characters in quotes"
        ) from None


async def apply(
    admin: AccessAdmin, accounts: Sequence[PlainAccount], cluster: str | None = None
) -> None:
    """Give these users the file's secret, type and entries, and no other entries. A disabled user
    stays disabled. It may be repeated after a failure."""
    disabled = {user.name for user in await admin.users(cluster=cluster) if not user.enabled}
    before: defaultdict[str, list[PolicyEntry]] = defaultdict(list)
    for entry in await admin.policies(cluster=cluster):
        before[entry.user].append(entry)
    for account in accounts:
        name = account.name
        await admin.create_user(
            name,
            account.secret_key,
            super_user=account.super_user,
            enabled=name not in disabled,
            cluster=cluster,
        )
        await admin.set_entries(account.entries, cluster=cluster)
        kept = {(each.default, each.resource) for each in account.entries}
        stale = [entry for entry in before[name] if (entry.default, entry.resource) not in kept]
        for each in sorted(stale, key=lambda each: not each.allows):  # denials go last
            await admin.revoke(name, [each.resource], default=each.default, cluster=cluster)


class _Reader:
    """Reads the nodes of one file, and collects its notes."""

    def __init__(self) -> None:
        self._notes: list[str] = []

    def file(self, root: yaml.Node | None) -> PlainAcl:
        members = {} if root is None else _members(root, _FILE_KEYS)
        if white := members.get("globalWhiteRemoteAddresses"):
            self._note(white, f"globalWhiteRemoteAddresses{_addresses(white)} {_WHITE}")
        accounts: dict[str, PlainAccount] = {}
        for node in _items(members.get("accounts")):
            account = self._account(node)
            if accounts.setdefault(account.name, account) is not account:
                self._note(node, f"{account.name} is there twice: the first counts, as in RocketMQ")
        if not accounts:
            raise InvalidAclFile("it has no accounts")
        return PlainAcl(tuple(accounts.values()), tuple(self._notes))

    def _account(self, node: yaml.Node) -> PlainAccount:
        members = _members(node, _ACCOUNT_KEYS)
        for key, check in (("accessKey", check_name), ("secretKey", check_secret)):
            if key not in members:
                raise _invalid(node, f"the account has no {key}, or its value needs quotes")
            text = _text(members[key])
            try:
                check(text)
            except ValueError as error:
                raise _invalid(members[key], f"{key}: {error}") from None
        name = _text(members["accessKey"])
        if white := members.get("whiteRemoteAddress"):
            self._note(white, f"whiteRemoteAddress of {name}{_addresses(white)} {_WHITE}")
        super_user = "admin" in members and _truth(members["admin"])
        entries = tuple(self._entries(name, members))
        if super_user and members.keys() & {"topicPerms", "groupPerms"}:
            self._note(node, f"{name} becomes a Super user, whom its permissions do not limit")
        return PlainAccount(
            name=name,
            secret_key=_text(members["secretKey"]),
            super_user=super_user,
            entries=entries,
        )

    def _entries(self, user: str, members: dict[str, yaml.Node]) -> Iterator[PolicyEntry]:
        defaults: dict[str, tuple[str, ...]] = {}
        named: dict[str, tuple[str, ...]] = {}
        for kind in ("Group", "Topic"):
            node = members.get(f"default{kind}Perm")
            defaults[kind] = self._actions(node, _text(node)) if node else ()
            if defaults[kind]:
                yield from entries_for(
                    user, [f"{kind}:*"], defaults[kind], allows=True, default=True
                )
            named.update(self._named(kind, _items(members.get(f"{kind.lower()}Perms"))))
        for resource, actions in named.items():
            yield from entries_for(user, [resource], actions or ["All"], allows=bool(actions))
            if actions and not set(actions).issuperset(defaults[resource.partition(":")[0]]):
                # An entry says nothing about other actions, so the default would allow them.
                yield from entries_for(user, [resource], ["All"], allows=False, default=True)

    def _named(
        self, kind: str, nodes: Sequence[yaml.Node]
    ) -> Iterator[tuple[str, tuple[str, ...]]]:
        seen: set[str] = set()
        for node in nodes:
            try:
                name, permission = _text(node).split("=")
                if "*" in name:
                    self._note(node, "left out: a name with * matches nothing in ACL 1.0")
                    continue
                resource = re.sub("^Topic:%RETRY%", "Group:", f"{kind}:{name.strip()}")
                if resource in seen:
                    self._note(node, "this name is there twice: the last permission counts")
                seen.add(resource)
                yield parse_resource(resource), self._actions(node, permission)
            except ValueError:
                raise _invalid(node, "name=permission is expected, as in orders=PUB|SUB") from None

    def _actions(self, node: yaml.Node, permission: str) -> tuple[str, ...]:
        if permission.strip() not in ACTIONS:
            self._note(node, "not PUB, SUB, PUB|SUB or DENY: it counts as DENY, as in ACL 1.0")
        return ACTIONS.get(permission.strip(), ())

    def _note(self, node: yaml.Node, text: str) -> None:
        self._notes.append(f"line {node.start_mark.line + 1}: {text}")


def _members(node: yaml.Node, keys: Sequence[str]) -> dict[str, yaml.Node]:
    """Those that are not empty."""
    expected = f"`key: value` is expected, with one of the keys {', '.join(keys)}"
    if not isinstance(node, yaml.MappingNode):
        raise _invalid(node, expected)
    seen: set[str] = set()
    for key, _ in node.value:
        if _text(key) in seen:
            raise _invalid(key, "this key is there twice; does an account lack its `- `?")
        seen.add(key.value)
    merged = copy.deepcopy(node) if "<<" in seen else node  # flattening changes the nodes
    yaml.constructor.SafeConstructor().flatten_mapping(merged)
    for key, _ in merged.value:
        if key.value not in keys:
            close = difflib.get_close_matches(str(key.value), keys, n=1)
            raise _invalid(key, f"{expected}; did you mean {close[0]}?" if close else expected)
    members = {key.value: value for key, value in merged.value}
    return {
        key: value
        for key, value in members.items()
        if value.value and value.tag != _STANDARD_TAG + "null"
    }


def _items(node: yaml.Node | None) -> list[yaml.Node]:
    if node is None:
        return []
    if not isinstance(node, yaml.SequenceNode):
        raise _invalid(node, "a list is expected: lines that begin with `- `")
    return [item for item in node.value if item.value]


def _text(node: yaml.Node) -> str:
    if not isinstance(node, yaml.ScalarNode) or not node.tag.startswith(_STANDARD_TAG):
        raise _invalid(node, "text is expected; put it in quotes")
    return str(node.value)


def _truth(node: yaml.Node) -> bool:
    truth = yaml.SafeLoader.bool_values.get(_text(node).lower())
    if truth is None:
        raise _invalid(node, "true or false is expected")
    return bool(truth)


def _addresses(node: yaml.Node) -> str:
    """For a note: the values that are patterns of IP addresses, and so no secrets."""
    texts = map(_text, _items(node) if isinstance(node, yaml.SequenceNode) else [node])
    shown = [
        text for text in texts if re.fullmatch(r"\*|([\da-f*{},-]*[.:]){2,}[\da-f*{},-]+", text)
    ]
    return f" ({', '.join(shown)})" if shown else ""


def _invalid(node: yaml.Node, text: str) -> InvalidAclFile:
    return InvalidAclFile(f"line {node.start_mark.line + 1}: {text}")
