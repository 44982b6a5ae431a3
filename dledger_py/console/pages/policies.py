"""The pages that set and remove the entries of a user's policies.

Invariant: users cannot remove their own permission to manage users.
"""

from collections.abc import Iterable
from typing import Final

from starlette.responses import Response

from dledger_py.access.policies import ACTIONS, Policies, PolicyRule, parse_acl, parse_resource
from dledger_py.admin import PolicyEntry, UnknownName
from dledger_py.admin.access.policy_changes import PolicyChange, StoredEntries, plan_change
from dledger_py.admin.access.records import as_acls, policy_type
from dledger_py.admin.costs.check import Cost
from dledger_py.client.errors import ClientError
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import fingerprint
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.forms import Field, Form, confirm, require_consent, wants_preview
from dledger_py.console.pages.users import Account, requested_account

_DECISIONS: Final = {"allow": "Allow", "deny": "Deny"}
_POLICIES: Final = {"custom": "Custom", "default": "Default: applies if no Custom entry matches"}
_LOCKOUT: Final = (
    "This change could remove your own Get or Update permission on the cluster, which would lock "
    "you out. Sign in as another administrator, or use the command “dledger access”."
)


async def entry_form(ctx: PageRequest) -> Response:
    """Show the form that adds an entry or, with the field `edited`, replaces that entry."""
    account = await requested_account(ctx)
    entries = await _entries(ctx, account)
    old = _edited_entry(ctx, entries)
    form = _form(account, old)
    if not wants_preview(ctx):
        return form.show(ctx)
    try:
        change = _planned_entry(ctx, account, entries, old)
    except (Rejected, ValueError) as error:
        return form.show(ctx, error)
    (new,) = change.entries
    effects = [f"{_describe(new)}."]
    if old is not None and old != new:
        effects.append(f"This entry is removed: {_describe(old)}.")
    effects.append("The change applies from the user's next request.")
    if account.user.super_user:
        effects.append("The entry has no effect while the user is a super user.")
    return form.preview(
        ctx,
        title=f"Set a policy entry for {new.user}",
        effects=effects,
        costs=_costs(change, old),
        button="Save entry",
    )


async def set_entry(ctx: PageRequest) -> Response:
    account, admin = await requested_account(ctx), ctx.viewer.admin
    entries = await _entries(ctx, account)
    old = _edited_entry(ctx, entries)
    try:
        change = _planned_entry(ctx, account, entries, old)
        require_consent(ctx, _costs(change, old))
        (new,) = change.entries
        with ctx.audit_change(
            "set_policy_entry",
            subject=new.user,
            policy=policy_type(new.default),
            entry=_describe(new),
        ):
            await admin.set_entries([new], cluster=account.cluster)
    except (Rejected, ClientError, ValueError) as error:
        return _form(account, old).show(ctx, error)
    # The old entry goes last, so that there is no moment without the user's denial or right.
    if old is not None and old.key != new.key:
        try:
            await _revoke(ctx, account, old)
        except ClientError as error:
            error.add_note("The new entry was saved, but the old one may remain.")
            raise
    return ctx.redirect(account.address, "The entry was saved.")


async def preview_removal(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    old, change, obstacle = await _planned_removal(ctx, account)
    return confirm(
        ctx,
        title=f"Remove a policy entry of {old.user}",
        effects=[
            f"This entry is removed: {_describe(old)}.",
            "The user's other entries then decide. A request that matches no entry is rejected.",
        ],
        costs=change.costs,
        obstacle=obstacle,
        button="Remove entry",
        fields=[*account.fields, ("resource", old.resource), ("policy", ctx.text("policy", ""))],
        back=account.address,
    )


async def remove(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    old, change, obstacle = await _planned_removal(ctx, account)
    if obstacle:
        raise Rejected(obstacle, 409)
    require_consent(ctx, change.costs)
    await _revoke(ctx, account, old)
    return ctx.redirect(account.address, "The entry was removed.")


async def _revoke(ctx: PageRequest, account: Account, old: PolicyEntry) -> None:
    with ctx.audit_change(
        "remove_policy_entry",
        subject=old.user,
        policy=policy_type(old.default),
        entry=_describe(old),
    ):
        await ctx.viewer.admin.revoke(
            old.user, [old.resource], default=old.default, cluster=account.cluster, force=True
        )


async def _entries(ctx: PageRequest, account: Account) -> StoredEntries:
    return await ctx.viewer.admin.policies(account.user.name, cluster=account.cluster)


def _edited_entry(ctx: PageRequest, entries: StoredEntries) -> PolicyEntry | None:
    """Return the entry that the form replaces. **Raises** Rejected if it has changed since."""
    if "edited" not in ctx.fields:
        return None
    for entry in entries:
        if fingerprint(entry) == ctx.text("edited"):
            return entry
    raise Rejected(
        "This entry was changed or removed after you opened it, so your change was not saved.", 409
    )


def _costs(change: PolicyChange, edited: PolicyEntry | None) -> list[Cost]:
    replacements = (
        Cost(f"A resource can have only one entry, so this one is replaced: {_describe(entry)}.")
        for entry in change.replaced
        if entry != edited
    )
    return [*replacements, *change.costs]


def _planned_entry(
    ctx: PageRequest, account: Account, entries: StoredEntries, old: PolicyEntry | None
) -> PolicyChange:
    """Plan the submitted entry. **Raises** Rejected or ValueError if it is not acceptable."""
    resource, sources = parse_resource(ctx.text("resource", "")), ctx.text("sources", "")
    if not ctx.fields.getlist("actions"):
        raise Rejected("Select at least one action.")
    new = PolicyEntry(
        user=account.user.name,
        default=_is_default(ctx),
        resource=resource,
        actions=tuple(ctx.fields.getlist("actions")),
        allows=ctx.choice("decision", list(_DECISIONS)) == "allow",
        # Empty items are kept and then rejected, because an empty list means every address.
        source_ips=tuple(map(str.strip, sources.split(","))) if sources else (),
    )
    removed = [] if old is None else [old]
    change, changed = plan_change(entries, [new], removed), [new, *removed]
    remaining = [entry for entry in entries if all(entry.key != other.key for other in changed)]
    if any(_locks_out(ctx, account, entry, [*remaining, *change.entries]) for entry in changed):
        raise Rejected(_LOCKOUT, 409)
    return change


async def _planned_removal(
    ctx: PageRequest, account: Account
) -> tuple[PolicyEntry, PolicyChange, str]:
    """Return the entry to remove, the plan, and the reason why it must stay, if there is one."""
    entries, key = await _entries(ctx, account), (_is_default(ctx), ctx.text("resource"))
    old = next((entry for entry in entries if entry.key == key), None)
    if old is None:
        raise UnknownName(f"the user has no entry for “{key[1]}”")
    remaining = [entry for entry in entries if entry.key != key]
    obstacle = _LOCKOUT if _locks_out(ctx, account, old, remaining) else ""
    return old, plan_change(entries, removed=[old]), obstacle


def _locks_out(
    ctx: PageRequest, account: Account, changed: PolicyEntry, result: Iterable[PolicyEntry]
) -> bool:
    """Check whether the signed-in user might be unable to manage users after a change.

    The console does not know which source address the servers see. It therefore assumes that a
    restriction to some addresses always works against the user.
    """
    if account.user.name != ctx.viewer.user or account.user.super_user:
        return False
    if not changed.resource.startswith(("*", "Cluster:")):
        return False
    rules: list[PolicyRule] = []
    for entry in result:
        if not (entry.allows and entry.source_ips):
            rules += parse_acl(*as_acls([entry]))
    policies, cluster = Policies(rules), f"Cluster:{account.cluster}"
    return not all(policies.allows(cluster, [action], None) for action in ("Get", "Update"))


def _is_default(ctx: PageRequest) -> bool:
    return ctx.choice("policy", list(_POLICIES)) == "default"


def _describe(entry: PolicyEntry) -> str:
    sources = f" from {', '.join(entry.source_ips)}" if entry.source_ips else ""
    return (
        f"{entry.user} is {'allowed' if entry.allows else 'denied'} {', '.join(entry.actions)} on "
        f"{entry.resource}{sources}"
    )


def _form(account: Account, edited: PolicyEntry | None) -> Form:
    shown = edited or PolicyEntry(user=account.user.name, resource="", actions=())
    return Form(
        title=f"Policy entry for {account.user.name}",
        fields=[
            Field(
                name="resource",
                label="Resource",
                hint="such as Topic:orders, Group:shop-*, Cluster:* or *",
                initial=shown.resource,
            ),
            Field(
                name="decision",
                label="Decision",
                choices=_DECISIONS,
                initial="allow" if shown.allows else "deny",
            ),
            Field(
                name="actions",
                label="Actions",
                choices={action: action for action in ACTIONS},
                is_multiple=True,
                initial=" ".join(shown.actions),
            ),
            Field(
                name="sources",
                label="Source addresses",
                hint="optional, separated by commas, such as 10.0.0.0/24",
                initial=", ".join(shown.source_ips),
            ),
            Field(
                name="policy",
                label="Policy",
                choices=_POLICIES,
                initial="default" if shown.default else "custom",
            ),
        ],
        hidden=[*account.fields, *([("edited", fingerprint(edited))] if edited else [])],
        back=account.address,
    )
