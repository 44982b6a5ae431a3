"""Makes the users, consumer groups and topic attributes the same in all broker groups of a cluster.

Topics and consumer groups are changed with the requests of an import, so they need the same
permissions. The brokers copy users from each other, so no secret reaches this process.

Invariants: Nothing is planned unless every broker group responds. A topic is never created or
deleted, and keeps its queues and its permission.

See also: `remoting.definition_tables` decides which version of a definition is the cluster's.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

from attrs import evolve, frozen

from dledger_py.admin.access.policy_changes import becoming_super, by_user, widening_costs
from dledger_py.admin.admin import Admin
from dledger_py.admin.costs.check import Cost
from dledger_py.admin.definitions import definition_files, definitions
from dledger_py.admin.health.definition_health import read_tables
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.all_groups import GroupEndpoint, all_groups
from dledger_py.admin.requests.config_tables import read_groups, read_topics
from dledger_py.admin.requests.requester import map_concurrently
from dledger_py.client.errors import AUTH_ERRORS, ClientError, Refused, ResponseError
from dledger_py.remoting.commands.attribute_names import CLEANUP_POLICY
from dledger_py.remoting.commands.definitions import (
    GROUP,
    NOUNS,
    TOPIC,
    USER,
    USERS_PER_REQUEST_MAX,
    CopyUsers,
    GetDefinitionSummary,
    UserNames,
)
from dledger_py.remoting.commands.groups import DeleteGroup
from dledger_py.remoting.commands.json_bodies import encode_body, plain
from dledger_py.remoting.definition_tables import Tables, decide, describe_difference, differences


@frozen(kw_only=True)
class Repair:
    """One definition that differs, and what to do about it."""

    kind: str
    """`user`, `group` or `topic`."""
    name: str
    difference: str
    source: str | None = None
    """The broker group whose version is kept, or None if the definition is left as it is."""
    targets: tuple[str, ...] = ()
    """The broker groups that change."""
    deletes: bool = False
    obstacle: str = ""
    """Why there is no source."""


@frozen(kw_only=True)
class RepairPlan:
    """The changes that a repair would make."""

    repairs: tuple[Repair, ...]
    groups: Mapping[str, GroupEndpoint]
    settings: definitions.Plan
    """The topics and consumer groups to create or update."""
    widenings: tuple[Cost, ...] = ()
    """The rights that users gain in some broker group."""


async def plan(admin: Admin, cluster: str | None = None, source: str | None = None) -> RepairPlan:
    """Compare the broker groups. If *source* names one, its version of every definition is kept.

    **Raises** Refused if a broker group cannot be compared, and UnknownName for a wrong name.
    """
    groups = {group.name: group for group in await all_groups(admin, cluster)}
    if source is not None and source not in groups:
        raise UnknownName(f"there is no broker group {source!r}; use one of {', '.join(groups)}")
    await map_concurrently(groups.values(), _check_available)
    asks = {name: group.ask for name, group in groups.items()}
    repairs: list[Repair] = []
    for kind in NOUNS:
        tables = await read_tables(asks, kind)
        repairs += [_repair(kind, *item, source) for item in differences(kind, tables).items()]
    return RepairPlan(
        repairs=tuple(repairs),
        groups=groups,
        settings=await _settings(admin, groups, repairs),
        widenings=await _widenings(admin, cluster, repairs, is_chosen=source is not None),
    )


async def _widenings(
    admin: Admin, cluster: str | None, repairs: Sequence[Repair], *, is_chosen: bool
) -> tuple[Cost, ...]:
    """Describe the rights that users gain.

    Adding a user to a group that missed its creation only completes that change. If the operator
    has chosen the source, the user may have been deleted instead.
    """
    copies = [r for r in repairs if r.kind == USER and r.source and not r.deletes]
    if not copies:
        return ()
    users, stored = await admin.users(cluster=cluster), await admin.policies(cluster=cluster)
    entries, costs = by_user(stored), []
    for repair in copies:
        records = [user for user in users if user.name == repair.name]
        own = entries[repair.name]
        new = next((user for user in records if repair.source not in users[user]), None)
        for target in repair.targets:
            old = next((user for user in records if target not in users[user]), None)
            if new is None or not new.enabled or (old is None and not is_chosen):
                continue
            if old is None or not old.enabled:
                costs.append(Cost(f"This lets {new.name} use {target} again."))
            elif new.super_user and not old.super_user:
                costs.append(becoming_super(new.name))
            elif not old.super_user:
                before = [entry for entry in own if target not in own[entry]]
                costs += widening_costs(before, [e for e in own if repair.source not in own[e]])
    return tuple(dict.fromkeys(costs))


async def _check_available(group: GroupEndpoint) -> None:
    try:
        await group.ask(GetDefinitionSummary())
    except AUTH_ERRORS as error:
        error.hint = f"{error.hint}. If only {group.name} lacks this user, use --key-file"
        raise
    except ClientError as error:
        raise Refused(
            f"cannot read the definitions of {group.name}: {error}",
            hint="nothing was changed, because that group may have the newest definitions",
        ) from error


def _repair(kind: str, name: str, tables: Tables, preferred: str | None) -> Repair:
    difference = describe_difference(name, tables)
    fingerprints = {group: table.get(name).fingerprint for group, table in tables.items()}
    source = preferred if preferred in tables else decide(name, tables)
    if kind == TOPIC and len({(f or {}).get(CLEANUP_POLICY) for f in fingerprints.values()}) > 1:
        obstacle = f"{CLEANUP_POLICY} cannot be changed; delete the topic where it is wrong"
        return Repair(kind=kind, name=name, difference=difference, obstacle=obstacle)
    if source is None:
        obstacle = "no change is known to be the newest; choose a broker group with --from"
        return Repair(kind=kind, name=name, difference=difference, obstacle=obstacle)
    kept = fingerprints[source]
    if source != preferred:  # Latency decides which of several equal versions seems newest.
        source = min(group for group in fingerprints if fingerprints[group] == kept)
    return Repair(
        kind=kind,
        name=name,
        difference=difference,
        source=source,
        targets=tuple(group for group in sorted(fingerprints) if fingerprints[group] != kept),
        deletes=kept is None,
    )


async def _settings(
    admin: Admin, groups: Mapping[str, GroupEndpoint], repairs: Sequence[Repair]
) -> definitions.Plan:
    """Read the settings of the topics and consumer groups to copy, and plan them as an import."""
    addresses = {name: group.addresses[0] for name, group in groups.items()}
    changes: dict[str, list[definitions.Change]] = {address: [] for address in addresses.values()}
    for kind, file_kind, read in (
        (TOPIC, definition_files.TOPIC, read_topics),
        (GROUP, definition_files.GROUP, read_groups),
    ):
        copies = [(r, r.source) for r in repairs if r.kind == kind and r.source and not r.deletes]
        involved = {group for repair, source in copies for group in (source, *repair.targets)}
        tables = {group: plain(await read(admin, addresses[group])) for group in sorted(involved)}
        for repair, source in copies:
            for target in repair.targets:
                old, new = tables[target].get(repair.name), tables[source].get(repair.name)
                if new is None or (old is None and kind == TOPIC):
                    raise _changed_meanwhile()
                if kind == TOPIC:
                    new = {**old, "order": new["order"], "attributes": new["attributes"]}
                change = definitions.Change(kind=file_kind, name=repair.name, old=old, new=new)
                changes[addresses[target]].append(change)
    return definitions.Plan(changes=changes)


async def apply(
    admin: Admin, shown: RepairPlan, cluster: str | None = None, source: str | None = None
) -> None:
    """Carry out the plan that `plan` returned for these arguments, unless it is out of date.

    **Raises** ClientError if a request fails. Some changes may have been applied in that case.
    """
    current = await plan(admin, cluster, source)
    if evolve(current, groups=shown.groups) != shown:
        raise _changed_meanwhile()
    await definitions.check(admin, current.settings)
    await definitions.apply(admin, current.settings)
    users: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    try:
        for repair in current.repairs:
            for target in repair.targets:
                if repair.kind == GROUP and repair.deletes:
                    await current.groups[target].ask(DeleteGroup(group_name=repair.name))
                elif repair.kind == USER and repair.source:
                    users[repair.source, target].append(repair.name)
        # The caller's own account changes last, because that can invalidate the credentials.
        for (origin, target), names in sorted(users.items(), key=lambda i: admin.user in i[1]):
            names.sort(key=lambda name: name == admin.user)
            for start in range(0, len(names), USERS_PER_REQUEST_MAX):
                body = UserNames(names=tuple(names[start : start + USERS_PER_REQUEST_MAX]))
                await current.groups[target].ask(CopyUsers(source=origin), encode_body(body))
    except ResponseError as error:
        error.hint = "other changes may have been applied; use --dry-run to list the remaining ones"
        raise


def _changed_meanwhile() -> Refused:
    return Refused("the definitions have changed meanwhile", hint="run the command again")
