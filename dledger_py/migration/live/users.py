"""Gives the source's users the same secrets and rights on every server of the target.

Invariants:
- Users are copied whenever the source stores them, whether it or a proxy checks the clients.
- If any user's secret or rights would differ, nothing is changed and the step is refused.
- What the operator has copied manually and no server reveals is trusted, and reported in a note.
- A user that exists on the target keeps its secret, its type and the rights that it has there.

See also: `accounts` reads the users, and `rights` compares their policies.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from attrs import define, evolve, field, frozen

from dledger_py.access.policies import PolicyRule, to_acl_info
from dledger_py.access.users import check_name, check_secret
from dledger_py.admin.broker_groups.backlog import Remainder
from dledger_py.admin.requests.requester import map_concurrently
from dledger_py.admin.wording import NAMES_MAX, listing
from dledger_py.client.errors import ResponseError
from dledger_py.migration.errors import MigrationRefused, without_java_names
from dledger_py.migration.live.accounts import Account, Server, read_servers
from dledger_py.migration.live.cluster_view import ClusterView, UserOptions
from dledger_py.migration.live.rights import EVERYTHING, find_difference
from dledger_py.remoting.commands.access import CreateAcl, CreateUser, UserInfo
from dledger_py.remoting.commands.json_bodies import encode_body

PROXY_GROUP: Final = "CID_DefaultHeartBeatSyncerTopic"
"""Apache's proxies in cluster mode are connected to its brokers as members of this group."""

_WHITELIST_NOTE: Final = re.compile(r"globalWhiteRemoteAddresses|whiteRemoteAddress of (\S+)")


@frozen(kw_only=True)
class _Change:
    """A user to create on a server, or entries to add to an existing user."""

    server: Server
    account: Account
    is_new: bool
    rules: tuple[PolicyRule, ...]


@frozen
class _Problem:
    """A reason to refuse the step, with its remedy. It concerns one user, or else all clients."""

    text: str
    user: str | None = None


@define
class _Plan:
    changes: list[_Change] = field(factory=list)
    problems: list[_Problem] = field(factory=list)
    notes: list[str] = field(factory=list)


async def copy_users(view: ClusterView, report: Callable[[str], None]) -> None:
    """Create the users and the policy entries that any server of the target lacks.

    **Raises** MigrationRefused if a client could not do on the target what it can on the source.
    """
    plan = await _plan(view)
    _refuse_problems(view, plan)
    for change in plan.changes:
        await _apply(change, report)
    for note in dict.fromkeys(plan.notes):
        report(f"Note: {note}.")
    if plan.changes:
        await check_users(view)


async def check_users(view: ClusterView) -> None:
    """**Raises** MigrationRefused unless `copy_users` would succeed without changing anything."""
    plan = await _plan(view)
    _refuse_problems(view, plan)
    if names := sorted({change.account.name for change in plan.changes}):
        raise MigrationRefused(
            f"the users {listing(names)} changed while the command was running; run it again"
        )


def check_grpc_clients(view: ClusterView) -> None:
    """**Raises** MigrationRefused if clients use our proxy, and the target would refuse it.

    This does not apply to `prepare`, because Apache's proxy needs the users before clients move.
    """
    target = Server(group=view.target, name=view.target.name)
    is_refused = view.target.is_apache and target.authenticates
    if is_refused and view.source.runtime.get("hasGrpcClients") == "true":
        raise MigrationRefused(
            f"gRPC clients use the proxy of {view.source.name}, whose requests {target.name} would "
            "refuse, so no writes were moved; move these clients to Apache's proxy, and run the "
            "command again a minute later"
        )


async def unprepared_users(view: ClusterView) -> list[str]:
    """Name what `copy_users` would copy or refuse."""
    plan = await _plan(view)
    users = {change.account.name for change in plan.changes}
    subjects = (*users, *(problem.user for problem in plan.problems))
    return sorted({"access control" if user is None else f"User:{user}" for user in subjects})


def dependent_proxies(view: ClusterView) -> list[Remainder]:
    """Find Apache's proxies that would have no source of users if the source were stopped."""
    if view.target.is_apache or not _serves_proxies(view, _source(view)):
        return []
    detail = (
        "Apache's proxy reads the users' secrets from this group; move its clients to the gRPC "
        f"port of {view.target.name}, and stop it"
    )
    count = len(view.source.consumers[PROXY_GROUP].connection_set)
    return [Remainder(kind="proxies", group=PROXY_GROUP, count=count, detail=detail)]


def _source(view: ClusterView) -> Server:
    return Server(group=view.source, name=view.source.name)


def _serves_proxies(view: ClusterView, server: Server) -> bool:
    return (
        server.reveals_secrets
        and PROXY_GROUP in server.group.consumers
        and PROXY_GROUP not in view.migration.abandoned
    )


def _refuse_problems(view: ClusterView, plan: _Plan) -> None:
    if not plan.problems:
        return
    texts = list(dict.fromkeys(problem.text for problem in plan.problems))
    lines = [
        f"clients would not have the same rights on {view.target.name}, so no writes were moved:"
    ]
    lines += [f"- {text}." for text in texts[:NAMES_MAX]]
    if len(texts) > NAMES_MAX:
        lines.append(f"- There are {len(texts) - NAMES_MAX} more problems.")
    if any(problem.user is not None for problem in plan.problems):
        lines.append("To migrate despite a user's problem, pass --accept-user NAME.")
    raise MigrationRefused("\n".join(lines))


async def _apply(change: _Change, report: Callable[[str], None]) -> None:
    server, account = change.server, change.account
    try:
        if change.is_new:
            user = UserInfo(
                username=account.name,
                password=account.secret,
                user_type="Super" if account.is_super else "Normal",
                user_status="enable" if account.enabled else "disable",
            )
            await server.change(CreateUser(username=account.name), encode_body(user))
            report(f"Copied the user {account.name} to {server.name}.")
        if change.rules:
            acl = to_acl_info(account.name, change.rules)
            await server.change(CreateAcl(subject=acl.subject), encode_body(acl))
            report(
                f"Allowed {account.name} everything on {server.name}, as before."
                if change.rules == (EVERYTHING,)
                else f"Copied the policies of {account.name} to {server.name}."
            )
    except ResponseError as error:
        raise MigrationRefused(
            f"{server.name} rejects the user {account.name} or its policies "
            f"({without_java_names(error.remark)}), so no writes were moved; run the command as a "
            f"super user of {server.group.name}, or create the user there yourself"
        ) from error


# --- planning


async def _plan(view: ClusterView) -> _Plan:
    options, plan, source = view.migration.users, _Plan(), _source(view)
    targets = await read_servers(view.target, view.registered[view.target.name].broker_addrs)
    plan.problems += _proxy_problems(view, source, targets[0])
    for target in targets:
        plan.problems += _unsigned_client_problems(source, target, options)
    try:
        for target in targets if await source.stores_users() else ():
            if note := await _reason_to_skip(source, target, options):
                plan.notes.append(note)
            elif accounts := await source.read_accounts(options):
                await _plan_server(plan, source, accounts, target, options)
    except MigrationRefused as refusal:
        plan.problems.append(_Problem(str(refusal)))
    accepted = [problem for problem in plan.problems if problem.user in options.accepted]
    plan.notes += [f"you accepted that {problem.text.rpartition('; ')[0]}" for problem in accepted]
    plan.problems = [problem for problem in plan.problems if problem.user not in options.accepted]
    return plan


def _proxy_problems(view: ClusterView, source: Server, target: Server) -> Iterator[_Problem]:
    """Apache's proxy asks a random broker group of its cluster for a user's secret."""
    for theirs, ours in ((source, target), (target, source)):
        if (
            _serves_proxies(view, theirs)
            and ours.cluster == theirs.cluster
            and not ours.reveals_secrets
        ):
            remedy = (
                "an authenticationMetadataProvider"
                if ours.group.is_apache
                else f"a cluster_name other than {ours.cluster}"
            )
            yield _Problem(
                f"Apache's proxy refuses every user that it looks up in {ours.name}, which does "
                f"not reveal secrets; give {ours.name} {remedy}, or pass --abandon {PROXY_GROUP} "
                "if the proxy does not check clients"
            )


async def _reason_to_skip(source: Server, target: Server, options: UserOptions) -> str | None:
    """Explain why the target serves the source's users without a copy of them, if it does."""
    if not await target.stores_users():
        setting = "authenticationMetadataProvider" if target.group.is_apache else "access.key_file"
        return f"{target.name} has no {setting}, so it gets no users and accepts every client"
    if source.has_plain_acl and not options.plain_acls:
        is_imported = set(await target.read_accounts(options)) - {source.group.admin.user}
        if is_imported:
            return (
                f"the users of {target.name} were not compared with the plain_acl.yml of "
                f"{source.name}; to compare them, pass --plain-acl"
            )
    return None


def _unsigned_client_problems(
    source: Server, target: Server, options: UserOptions
) -> Iterator[_Problem]:
    """Find the ways in which clients can use the source without keys or permissions."""
    if not target.authenticates:
        return
    exemptions = [] if source.authenticates else ["accepts clients without keys"]
    exemptions += [
        f"exempts the request codes {listing(codes)} in its {setting}"
        for setting in ("authenticationWhitelist", "authorizationWhitelist")
        if (codes := sorted(source.exempt_codes(setting) - target.exempt_codes(setting)))
    ]
    has_addresses = source.has_plain_acl and not target.has_plain_acl
    for file in options.plain_acls if has_addresses else ():
        for match in filter(None, map(_WHITELIST_NOTE.search, file.notes)):
            if match[1] is None:
                exemptions.append("exempts the addresses in globalWhiteRemoteAddresses")
            elif not options.clients_sign:
                yield _Problem(
                    f"user {match[1]} needs no secret or permissions at its whiteRemoteAddress, "
                    f"but does on {target.name}; give its clients both, and pass --clients-sign",
                    match[1],
                )
    for exemption in () if options.clients_sign else exemptions:
        yield _Problem(
            f"{source.name} {exemption}, but {target.name} would refuse them; turn off its "
            "enforcement, or pass --clients-sign if every client signs as a user that has the "
            "permissions it needs (Apache's proxy signs only with enableAclRpcHookForClusterMode)"
        )


async def _plan_server(
    plan: _Plan,
    source: Server,
    accounts: Mapping[str, Account],
    target: Server,
    options: UserOptions,
) -> None:
    existing = await target.read_accounts(options)
    if not target.authorizes:
        checks = "policies" if target.authenticates else "users and policies"
        plan.notes.append(f"{target.name} does not enforce {checks}, unless a proxy does")
    is_restricted = _are_policies_enforced(source, accounts, target, options)
    migrated = [f"Topic:{topic}" for topic in source.group.topics]
    migrated += [f"Group:{group}" for group in source.group.groups]
    comparison = _Comparison(source=source, target=target, migrated=migrated)

    async def compare(account: Account) -> tuple[_Change | None, str | None]:
        if not is_restricted:
            account = evolve(account, rules=() if account.is_super else (EVERYTHING,), defect="")
        copy = existing.get(account.name)
        problem = await comparison.problem(account, copy)
        is_conflict = problem and copy and (copy.rules or copy.defect)
        return (None if is_conflict else comparison.change(account, copy)), problem

    in_order = [accounts[name] for name in sorted(accounts)]
    outcomes = await map_concurrently(in_order, compare)
    for account, (change, problem) in zip(in_order, outcomes, strict=True):
        if change:
            plan.changes.append(change)
        if problem:
            plan.problems.append(_Problem(f"user {account.name} {problem}", account.name))
    if comparison.unverified:
        plan.notes.append(
            f"neither group reveals the secrets of {listing(sorted(comparison.unverified))}, so "
            "they were not compared; to compare them, pass --key-file"
        )


def _are_policies_enforced(
    source: Server, accounts: Mapping[str, Account], target: Server, options: UserOptions
) -> bool:
    """Decide whether the source's policies restrict its users. A proxy's settings are unknown."""
    if source.authorizes or not source.stores_policies:
        return source.authorizes
    if options.policies is not None:
        return options.policies == "enforced"
    if source.authenticates and not any(user.rules or user.defect for user in accounts.values()):
        return False
    normal = sorted(
        name
        for name, user in accounts.items()
        if user.enabled and not user.is_super and user.rules != (EVERYTHING,)
    )
    if normal and target.authorizes:
        raise MigrationRefused(
            f"{source.name} does not enforce the policies of {listing(normal)}, but {target.name} "
            "would; pass --policies enforced if they should apply, as when a proxy enforces them, "
            "or --policies ignored to allow these users everything"
        )
    return True


@define(kw_only=True)
class _Comparison:
    """Compares users of the source with their copies on one server of the target."""

    source: Server
    target: Server
    migrated: list[str]
    unverified: list[str] = field(factory=list)
    """The users whose secrets could not be compared."""

    def change(self, account: Account, copy: Account | None) -> _Change | None:
        """Return what the target lacks and can be given."""
        if self.target.has_plain_acl or (copy is None and self._obstacle(account)):
            return None
        stored = set(copy.rules) if copy else set()
        rules = tuple(rule for rule in self._translated(account) if rule not in stored)
        if copy and not rules:
            return None
        return _Change(server=self.target, account=account, is_new=copy is None, rules=rules)

    async def problem(self, account: Account, copy: Account | None) -> str | None:
        """Describe why the user would not be the same on the target, and add the remedy."""
        source, target = self.source, self.target
        if account.enabled != (copy or account).enabled:
            where = target if account.enabled else source
            return f"is disabled only on {where.name}; enable or disable it in both groups"
        if not account.enabled:
            return None
        for server, user in ((source, account), (target, copy)):
            if (
                server.has_plain_acl
                and user
                and not await server.accepts(user.name, user.secret or "")
            ):
                return f"is refused by {server.name}; pass the --plain-acl files that it uses"
        if copy is None:
            return self._obstacle(account) or self._rights_problem(account, None)
        if account.is_super != copy.is_super:
            where = source if account.is_super else target
            return f"is a super user only on {where.name}; give it the same type in both groups"
        return await self._secret_problem(account, copy) or self._rights_problem(account, copy)

    def _obstacle(self, account: Account) -> str | None:
        """Describe why the user cannot be created on the target."""
        target = self.target
        if target.has_plain_acl:
            return f"is missing on {target.name}; add it to its plain_acl.yml"
        if account.secret is None:
            key = "" if self.source.group.is_apache else ", or pass the cluster key with --key-file"
            return (
                f"is missing on {target.name}, and {self.source.name} does not reveal its secret; "
                f"create it there with createUser{key}"
            )
        try:
            if not target.group.is_apache:
                check_name(account.name)
                check_secret(account.secret)
        except ValueError as error:
            return f"cannot be created on {target.name}, where {error}; replace the user"
        return None

    async def _secret_problem(self, account: Account, copy: Account) -> str | None:
        source, target = self.source, self.target
        if account.secret and copy.secret:
            is_same: bool | None = account.secret == copy.secret
        elif account.secret:
            is_same = await target.accepts(account.name, account.secret)
        elif copy.secret:
            is_same = await source.accepts(account.name, copy.secret)
        else:  # Both groups have accepted the signature of the user who runs the command.
            is_same = account.name == source.group.admin.user == target.group.admin.user or None
        if is_same is None:
            self.unverified.append(account.name)
        elif not is_same:
            return f"has a different secret on {target.name}; set the same one with updateUser"
        return None

    def _rights_problem(self, account: Account, copy: Account | None) -> str | None:
        source, target = self.source, self.target
        if account.is_super:
            return None
        for server, defect in ((source, account.defect), (target, copy.defect if copy else "")):
            if defect:
                return f"has an unusable policy on {server.name} ({defect}); correct it there"
        before = (copy.rules if copy else ()) if target.stores_policies else (EVERYTHING,)
        after = {rule.key: rule for rule in (*before, *self._translated(account))}
        difference = find_difference(
            source.rights(account.rules),
            target.rights(before),
            target.rights(tuple(after.values())),
            self.migrated,
        )
        if difference is None:
            return None
        if not target.stores_policies:
            remedy = "set its authorizationMetadataProvider"
        elif target.has_plain_acl:
            remedy = "correct its plain_acl.yml"
        else:
            remedy = "give it the same entries in both groups, without a Deny inside an Allow"
        return f"{difference} on {target.name}; {remedy}"

    def _translated(self, account: Account) -> list[PolicyRule]:
        """Return the entries to store on the target, whose cluster may have another name."""
        if self.target.has_plain_acl or not self.target.stores_policies:
            return []
        old, new = (f"Cluster:{server.cluster}" for server in (self.source, self.target))
        rules = {rule.key: rule for rule in account.rules}
        for rule in account.rules if old != new else ():
            if rule.resource == old:
                rules[rule.policy_type, new] = evolve(rule, resource=new)
        return list(rules.values())
