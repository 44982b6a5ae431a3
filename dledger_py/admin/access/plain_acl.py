"""Converts RocketMQ's `plain_acl.yml` (ACL 1.0) into equivalent users and policy entries.

Invariants:

- Values are read literally. For example, the secret 01234567 is not parsed as an octal number.
- Errors and notes give line numbers and never quote unchecked text, because incorrect indentation
  can move a secret into any field.
- If a topic or consumer group is listed by name, its permission completely replaces the default
  permission.

Source: PlainPermissionChecker and Permission in ACL 1.0, and AuthMigrator.
"""

import copy
import difflib
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import yaml
from attrs import field, frozen

from dledger_py.access.policies import parse_resource
from dledger_py.access.users import check_name, check_secret
from dledger_py.admin.access.policy_changes import becoming_super, by_user, versions, widening_costs
from dledger_py.admin.access.records import PolicyEntry, entries_for
from dledger_py.admin.access.users import AccessAdmin
from dledger_py.admin.costs.check import Cost
from dledger_py.readers.text_files import NotText, read_text

ACTIONS: Final[dict[str, tuple[str, ...]]] = {
    "DENY": (),
    "PUB": ("Pub",),
    "SUB": ("Sub", "Get"),  # Consumers query offsets, which ACL 1.0 does not check.
    "PUB|SUB": ("Pub", "Sub", "Get"),
    "SUB|PUB": ("Pub", "Sub", "Get"),
}

_FILE_KEYS: Final = ("accounts", "globalWhiteRemoteAddresses", "dataVersion")
_ACCOUNT_KEYS: Final = (
    *("accessKey", "secretKey", "admin", "whiteRemoteAddress"),
    *("defaultTopicPerm", "defaultGroupPerm", "topicPerms", "groupPerms"),
)
_STANDARD_TAG: Final = "tag:yaml.org,2002:"
_WHITELIST_NOTE: Final = (
    "is not imported: clients at these addresses also need keys and permissions"
)


class InvalidAclFile(ValueError):
    """Raised when the file is invalid or ambiguous. No part of the file is used."""


@frozen(kw_only=True)
class PlainAccount:
    """One account in the file."""

    name: str
    secret_key: str = field(repr=False)
    super_user: bool
    entries: tuple[PolicyEntry, ...]


@frozen
class PlainAcl:
    """The contents of a `plain_acl.yml` file."""

    accounts: tuple[PlainAccount, ...]
    notes: tuple[str, ...]
    """Warnings about settings that are not imported or that look like mistakes."""


def read(path: Path) -> PlainAcl:
    """Read an ACL file.

    **Raises** InvalidAclFile if the file is invalid, or OSError if it cannot be read.
    """
    try:
        return from_text(read_text(path))
    except NotText as error:
        raise InvalidAclFile(str(error)) from None


def from_text(text: str) -> PlainAcl:
    """Parse the contents of an ACL file. **Raises** InvalidAclFile if they are invalid."""
    # YAML treats trailing tabs as whitespace, but PyYAML rejects them.
    text = "\n".join(line.rstrip(" \t") for line in text.split("\n"))
    try:
        return _Reader().file(yaml.compose(text, yaml.SafeLoader))
    except (yaml.YAMLError, RecursionError) as error:  # PyYAML's messages quote the file.
        mark = getattr(error, "problem_mark", None)
        location = f"line {mark.line + 1}, column {mark.column + 1}: " if mark else ""
        raise InvalidAclFile(
            f"{location}invalid YAML; check for tabs and no-break spaces, and quote values that "
            "contain special characters"
        ) from None


async def costs(
    admin: AccessAdmin, accounts: Sequence[PlainAccount], cluster: str | None = None
) -> list[Cost]:
    """Describe the rights of existing users that `apply` would widen."""
    normal_users = {user.name for user in await admin.users(cluster=cluster) if not user.super_user}
    stored = by_user(await admin.policies(cluster=cluster))
    found: list[Cost] = []
    for account in accounts:
        if account.name in normal_users and account.super_user:
            found.append(becoming_super(account.name))
        elif account.name in normal_users:
            for before in versions(stored[account.name]):
                found += widening_costs(before, account.entries, named=account.entries)
    return list(dict.fromkeys(found))


async def apply(
    admin: AccessAdmin, accounts: Sequence[PlainAccount], cluster: str | None = None
) -> None:
    """Create or update a user for each account, and remove any unlisted policy entries.

    A disabled user stays disabled. It is safe to retry the call after a failure.
    """
    users = await admin.users(cluster=cluster)
    existing_entries = by_user(await admin.policies(cluster=cluster))
    for account in accounts:
        name = account.name
        records = [user for user in users if user.name == name]
        await admin.create_user(
            name,
            account.secret_key,
            super_user=account.super_user,
            enabled=all(user.enabled for user in records),
            cluster=cluster,
            based_on=records,
        )
        await admin.set_entries(account.entries, cluster=cluster)
        imported_keys = {imported.key for imported in account.entries}
        stale = [entry for entry in existing_entries[name] if entry.key not in imported_keys]
        # Remove denials last, so that the user does not temporarily gain permissions.
        for obsolete in sorted(stale, key=lambda entry: not entry.allows):
            await admin.revoke(
                name, [obsolete.resource], default=obsolete.default, cluster=cluster, force=True
            )


class _Reader:
    """Reads the nodes of one file, and collects its notes."""

    def __init__(self) -> None:
        self._notes: list[str] = []

    def file(self, root: yaml.Node | None) -> PlainAcl:
        members = {} if root is None else _members(root, _FILE_KEYS)
        if whitelist := members.get("globalWhiteRemoteAddresses"):
            self._note(
                whitelist, f"globalWhiteRemoteAddresses{_addresses(whitelist)} {_WHITELIST_NOTE}"
            )
        accounts: dict[str, PlainAccount] = {}
        for node in _items(members.get("accounts")):
            account = self._account(node)
            if accounts.setdefault(account.name, account) is not account:
                self._note(
                    node,
                    f"{account.name} is defined twice; the first definition is used, as in "
                    "RocketMQ",
                )
        if not accounts:
            raise InvalidAclFile("the file contains no accounts")
        return PlainAcl(tuple(accounts.values()), tuple(self._notes))

    def _account(self, node: yaml.Node) -> PlainAccount:
        members = _members(node, _ACCOUNT_KEYS)
        for key, check in (("accessKey", check_name), ("secretKey", check_secret)):
            if key not in members:
                raise _error_at(node, f"the account has no {key}, or its value needs quotes")
            text = _text(members[key])
            try:
                check(text)
            except ValueError as error:
                raise _error_at(members[key], f"{key}: {error}") from None
        name = _text(members["accessKey"])
        if whitelist := members.get("whiteRemoteAddress"):
            self._note(
                whitelist, f"whiteRemoteAddress of {name}{_addresses(whitelist)} {_WHITELIST_NOTE}"
            )
        super_user = "admin" in members and _boolean(members["admin"])
        entries = tuple(self._entries(name, members))
        if super_user and members.keys() & {"topicPerms", "groupPerms"}:
            self._note(node, f"{name} becomes a Super user, so its permissions do not restrict it")
        return PlainAccount(
            name=name,
            secret_key=_text(members["secretKey"]),
            super_user=super_user,
            entries=entries,
        )

    def _entries(self, user: str, members: dict[str, yaml.Node]) -> Iterator[PolicyEntry]:
        defaults: dict[str, tuple[str, ...]] = {}
        explicit_actions: dict[str, tuple[str, ...]] = {}
        for kind in ("Group", "Topic"):
            node = members.get(f"default{kind}Perm")
            defaults[kind] = self._actions(node, _text(node)) if node else ()
            if defaults[kind]:
                yield from entries_for(
                    user, [f"{kind}:*"], defaults[kind], allows=True, default=True
                )
            explicit_actions.update(
                self._explicit_permissions(kind, _items(members.get(f"{kind.lower()}Perms")))
            )
        for resource, actions in explicit_actions.items():
            yield from entries_for(user, [resource], actions or ["All"], allows=bool(actions))
            if actions and not set(actions).issuperset(defaults[resource.partition(":")[0]]):
                # Deny the remaining actions, which the default permission would otherwise allow.
                yield from entries_for(user, [resource], ["All"], allows=False, default=True)

    def _explicit_permissions(
        self, kind: str, nodes: Sequence[yaml.Node]
    ) -> Iterator[tuple[str, tuple[str, ...]]]:
        seen: set[str] = set()
        for node in nodes:
            try:
                name, permission = _text(node).split("=")
                if "*" in name:
                    self._note(
                        node,
                        "skipping this entry; a name containing * matches nothing in ACL 1.0",
                    )
                    continue
                resource = re.sub("^Topic:%RETRY%", "Group:", f"{kind}:{name.strip()}")
                if resource in seen:
                    self._note(node, "this name appears twice; the last permission is used")
                seen.add(resource)
                yield parse_resource(resource), self._actions(node, permission)
            except ValueError:
                raise _error_at(node, "expected name=permission, such as orders=PUB|SUB") from None

    def _actions(self, node: yaml.Node, permission: str) -> tuple[str, ...]:
        if permission.strip() not in ACTIONS:
            self._note(
                node,
                "unknown permission (expected PUB, SUB, PUB|SUB or DENY); treating it as DENY, "
                "as ACL 1.0 does",
            )
        return ACTIONS.get(permission.strip(), ())

    def _note(self, node: yaml.Node, text: str) -> None:
        self._notes.append(f"line {node.start_mark.line + 1}: {text}")


def _members(node: yaml.Node, keys: Sequence[str]) -> dict[str, yaml.Node]:
    """Validate the keys of a mapping node, and return its non-empty values by key."""
    expected = f"expected `key: value` with one of the keys {', '.join(keys)}"
    if not isinstance(node, yaml.MappingNode):
        raise _error_at(node, expected)
    seen: set[str] = set()
    for key, _ in node.value:
        if _text(key) in seen:
            raise _error_at(
                key, "this key appears twice; check that every account starts with `- `"
            )
        seen.add(key.value)
    merged = copy.deepcopy(node) if "<<" in seen else node  # Flattening modifies the nodes.
    yaml.constructor.SafeConstructor().flatten_mapping(merged)
    for key, _ in merged.value:
        if key.value not in keys:
            close_matches = difflib.get_close_matches(str(key.value), keys, n=1)
            raise _error_at(
                key, f"{expected}; did you mean {close_matches[0]}?" if close_matches else expected
            )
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
        raise _error_at(node, "expected a list (each item starts with `- `)")
    return [item for item in node.value if item.value]


def _text(node: yaml.Node) -> str:
    if not isinstance(node, yaml.ScalarNode) or not node.tag.startswith(_STANDARD_TAG):
        raise _error_at(node, "expected a string; put the value in quotes")
    return str(node.value)


def _boolean(node: yaml.Node) -> bool:
    value = yaml.SafeLoader.bool_values.get(_text(node).lower())
    if value is None:
        raise _error_at(node, "expected true or false")
    return bool(value)


def _addresses(node: yaml.Node) -> str:
    """Format a node's IP address patterns for a note.

    Other values are omitted, because they might be secrets.
    """
    texts = map(_text, _items(node) if isinstance(node, yaml.SequenceNode) else [node])
    patterns = [
        text for text in texts if re.fullmatch(r"\*|([\da-f*{},-]*[.:]){2,}[\da-f*{},-]+", text)
    ]
    return f" ({', '.join(patterns)})" if patterns else ""


def _error_at(node: yaml.Node, text: str) -> InvalidAclFile:
    return InvalidAclFile(f"line {node.start_mark.line + 1}: {text}")
