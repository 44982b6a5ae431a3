"""Reads Apache's users and policies, and encrypts their secrets with the cluster key.

ACL 2.0 keeps them in the RocksDB databases `config/users` and `config/acls`. ACL 1.0 keeps them in
`plain_acl.yml`, which is outside the store.

Invariants: Errors and notes never contain a secret. An imported user never gains a permission: if
an entry that denies access cannot be converted, the user is disabled.

**Source**: RocketMQ's `LocalAuthenticationMetadataProvider.java`,
`LocalAuthorizationMetadataProvider.java` and `AuthMigrator.java`.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from attrs import asdict, frozen

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.policies import PolicyRule, parse_acl
from dledger_py.access.users import TABLE_BYTES_MAX, User, Users, check_name, check_secret
from dledger_py.admin.access import plain_acl
from dledger_py.admin.access.records import PolicyEntry, as_acls
from dledger_py.migration.errors import MigrationRefused, UnreadableStore
from dledger_py.migration.metadata.notes import NO_USERS_NOTE, list_names
from dledger_py.migration.metadata.rocksdb import is_database, open_database
from dledger_py.remoting.commands import json_bodies

# Java's enumerations, keyed by the codes that are stored.
_USER_TYPES: Final = {1: "Super", 2: "Normal"}
_USER_STATES: Final = {1: "Enable", 2: "Disable"}
_POLICY_TYPES: Final = {1: "Custom", 2: "Default"}
_DECISIONS: Final = {1: "Allow", 2: "Deny"}
_PATTERNS: Final = {1: "Any", 2: "Literal", 3: "Prefixed"}
_RESOURCE_TYPES: Final = dict(
    enumerate(("Unknown", "Any", "Cluster", "Namespace", "Topic", "Group"))
)
_ACTIONS: Final = dict(
    enumerate(("Unknown", "All", "Any", "Pub", "Sub", "Create", "Update", "Delete", "Get", "List"))
)

_DECODING_ERRORS: Final = (
    json_bodies.MalformedBody,
    ValueError,
    LookupError,
    TypeError,
    AttributeError,
)


@frozen(kw_only=True)
class _Account(plain_acl.PlainAccount):
    """A user whose secret is not encrypted yet. Only ACL 2.0 can disable a user."""

    enabled: bool = True


def read_users(
    config: Path, acl_files: Sequence[Path], key_file: Path | None, notes: list[str]
) -> tuple[User, ...]:
    """Read the users of ACL 2.0 and of the given ACL 1.0 files.

    If a name is defined twice, the first definition is used, as in RocketMQ.

    **Raises** MigrationRefused if a file is invalid, or if there are users but no key file.
    """
    accounts = {account.name: account for account in _stored_accounts(config, notes)}
    for path in acl_files:
        for account in _plain_accounts(path, notes):
            if account.name in accounts:
                notes.append(f"User {account.name!r} in {path} is already defined, and is ignored.")
            else:
                accounts[account.name] = account
    if key_file is None:
        if accounts:
            raise MigrationRefused(
                f"found {len(accounts)} user(s), whose secrets have to be encrypted with the new "
                "cluster's key; create the key with `dledger access keygen` and pass --key-file, "
                "or pass --without-users to leave the users out"
            )
        return ()
    try:
        keys = ClusterKeys.read(key_file)
    except ValueError as error:
        raise MigrationRefused(str(error)) from error
    if not accounts:
        notes.append(NO_USERS_NOTE)
    return _fill_table(list(accounts.values()), keys, notes)


def has_users(config: Path) -> bool:
    """Check whether the store has a database of users, without opening it."""
    return is_database(config / "users")


def _fill_table(accounts: list[_Account], keys: ClusterKeys, notes: list[str]) -> tuple[User, ...]:
    table, excess = Users(), []
    # Super users come first, so that somebody can still manage the users if the table is full.
    for account in sorted(accounts, key=lambda account: (not account.super_user, account.name)):
        try:
            check_name(account.name)
            check_secret(account.secret_key)
        except ValueError as error:
            notes.append(f"User {account.name!r} is not imported: {error}.")
            continue
        user = _convert(account, keys, notes)
        if table.has_room(user):
            table.put(user)
        else:
            excess.append(user.name)
    if excess:
        notes.append(
            f"Users and policies are limited to {TABLE_BYTES_MAX} bytes in total, so these users "
            f"are not imported: {list_names(excess)}."
        )
    return tuple(table)


def _convert(account: _Account, keys: ClusterKeys, notes: list[str]) -> User:
    rules: dict[tuple[str, str], PolicyRule] = {}
    enabled = account.enabled
    for entry in account.entries:
        try:
            (rule,) = parse_acl(*as_acls([entry]))
            if rules.setdefault(rule.key, rule) != rule:
                raise ValueError("the policy has another entry for the same resource")
        except ValueError as error:
            notes.append(
                f"The policy entry of user {account.name!r} for {entry.resource!r} is not "
                f"imported: {error}."
                + ("" if entry.allows else " The entry denies access, so the user is disabled.")
            )
            enabled = enabled and entry.allows
    return User(
        name=account.name,
        encrypted_secret=keys.encrypt(account.name, account.secret_key),
        is_super=account.super_user,
        enabled=enabled,
        entries=tuple(rules.values()),
    )


def _plain_accounts(path: Path, notes: list[str]) -> list[_Account]:
    try:
        acl = plain_acl.read(path)
    except plain_acl.InvalidAclFile as error:
        raise UnreadableStore(path, str(error)) from error
    except OSError as error:
        raise UnreadableStore(path, f"cannot read the file ({error.strerror})") from error
    notes.extend(f"{path}, {note}." for note in acl.notes)
    return [_Account(**asdict(account, recurse=False)) for account in acl.accounts]


def _stored_accounts(config: Path, notes: list[str]) -> list[_Account]:
    entries = {}
    for subject, value in _records(config / "acls"):
        name = subject.removeprefix("User:")
        try:
            entries[name] = list(_entries(name, json_bodies.parse(value)))
        except _DECODING_ERRORS:
            reason = f"the policies of {subject!r} have an unknown format"
            raise UnreadableStore(config / "acls", reason) from None
    accounts = []
    for name, value in _records(config / "users"):
        try:
            accounts.append(_account(name, json_bodies.parse(value), entries.pop(name, ())))
        except _DECODING_ERRORS:  # The error's message may quote the secret.
            reason = f"the record of user {name!r} has an unknown format"
            raise UnreadableStore(config / "users", reason) from None
    if entries:
        notes.append(
            "The store has policies but no user record for these names, so the policies are not "
            f"imported: {list_names(entries)}."
        )
    return accounts


def _records(path: Path) -> list[tuple[str, bytes]]:
    if not is_database(path):
        return []
    with open_database(path) as database:
        return [(key.decode(errors="replace"), value) for key, value in database.items()]


def _account(name: str, record: Any, entries: Sequence[PolicyEntry]) -> _Account:
    return _Account(
        name=name,
        secret_key=str(record.get("password") or ""),
        super_user=_word(_USER_TYPES, record.get("userType", "Normal")) == "Super",
        enabled=_word(_USER_STATES, record.get("userStatus", "Enable")) == "Enable",
        entries=tuple(entries),
    )


def _entries(user: str, record: Any) -> Iterator[PolicyEntry]:
    for policy in record.get("policies") or ():
        for entry in policy.get("entries") or ():
            yield PolicyEntry(
                user=user,
                default=_word(_POLICY_TYPES, policy["policyType"]) == "Default",
                resource=_resource(entry["resource"]),
                actions=tuple(_word(_ACTIONS, action) for action in entry["actions"]),
                allows=_word(_DECISIONS, entry["decision"]) == "Allow",
                source_ips=tuple(map(str, (entry.get("environment") or {}).get("sourceIps") or ())),
            )


def _resource(record: Any) -> str:
    kind = _word(_RESOURCE_TYPES, record["resourceType"])
    if kind == "Any":
        return "*"
    pattern = _word(_PATTERNS, record["resourcePattern"])
    name = "" if pattern == "Any" else record["resourceName"]
    return f"{kind}:{name}" if pattern == "Literal" else f"{kind}:{name}*"


def _word(words: Mapping[int, str], value: int | str) -> str:
    """Return the name of an enumeration's member, which is stored as its code or its name."""
    if isinstance(value, int):
        return words[value]
    return {word.lower(): word for word in words.values()}[value.lower()]
