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
from dledger_py.client.errors import ClientError
from dledger_py.console.checks import Rejected
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.forms import Field, Form, confirm, wants_preview
from dledger_py.console.pages.users import Account, requested_account

_DECISIONS: Final = {"allow": "Allow", "deny": "Deny"}
_POLICIES: Final = {"custom": "Custom", "default": "Default: applies if no Custom entry matches"}
_LOCKOUT: Final = (
    "This change could remove your own Get or Update permission on the cluster, which would lock "
    "you out. Sign in as another administrator, or use the command “dledger access”."
)


async def entry_form(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    form = _form(account)
    if not wants_preview(ctx):
        return form.show(ctx)
    entries = await _entries(ctx, account)
    try:
        change = _planned_entry(ctx, account, entries)
    except (Rejected, ValueError) as error:
        return form.show(ctx, error)
    (new,) = change.entries
    effects = [f"{_describe(new)}.", "The entry applies from the user's next request."]
    if account.user.super_user:
        effects.append("The entry has no effect while the user is a super user.")
    warnings = [
        f"A resource can have only one entry, so this one is replaced: {_describe(entry)}."
        for entry in change.replaced
    ]
    return form.preview(
        ctx,
        title=f"Set a policy entry for {new.user}",
        effects=effects,
        warnings=[*warnings, *map(str, change.costs)],
        button="Save entry",
    )


async def set_entry(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    try:
        (new,) = _planned_entry(ctx, account, await _entries(ctx, account)).entries
        with ctx.audit_change(
            "set_policy_entry",
            subject=new.user,
            policy=policy_type(new.default),
            entry=_describe(new),
        ):
            await ctx.viewer.admin.set_entries([new], cluster=account.cluster)
    except (Rejected, ClientError, ValueError) as error:
        return _form(account).show(ctx, error)
    return ctx.redirect(account.address, "The entry was saved.")


async def preview_removal(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    old, obstacle = await _removed_entry(ctx, account)
    change = plan_change(await _entries(ctx, account), removed=[old])
    return confirm(
        ctx,
        title=f"Remove a policy entry of {old.user}",
        effects=[
            f"This entry is removed: {_describe(old)}.",
            "The user's other entries then decide. A request that matches no entry is rejected.",
        ],
        warnings=[str(cost) for cost in change.costs],
        obstacle=obstacle,
        button="Remove entry",
        fields=[*account.fields, ("resource", old.resource), ("policy", ctx.text("policy", ""))],
        back=account.address,
    )


async def remove(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    old, obstacle = await _removed_entry(ctx, account)
    if obstacle:
        raise Rejected(obstacle, 409)
    with ctx.audit_change(
        "remove_policy_entry",
        subject=old.user,
        policy=policy_type(old.default),
        entry=_describe(old),
    ):
        await ctx.viewer.admin.revoke(
            old.user, [old.resource], default=old.default, cluster=account.cluster, force=True
        )
    return ctx.redirect(account.address, "The entry was removed.")


async def _entries(ctx: PageRequest, account: Account) -> StoredEntries:
    return await ctx.viewer.admin.policies(account.user.name, cluster=account.cluster)


def _planned_entry(ctx: PageRequest, account: Account, entries: StoredEntries) -> PolicyChange:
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
    change = plan_change(entries, [new])
    remaining = [entry for entry in entries if entry.key != new.key]
    if _locks_out(ctx, account, new, [*remaining, *change.entries]):
        raise Rejected(_LOCKOUT, 409)
    return change


async def _removed_entry(ctx: PageRequest, account: Account) -> tuple[PolicyEntry, str]:
    """Return the entry to remove, and the reason why it must stay, if there is one."""
    entries, key = await _entries(ctx, account), (_is_default(ctx), ctx.text("resource"))
    old = next((entry for entry in entries if entry.key == key), None)
    if old is None:
        raise UnknownName(f"the user has no entry for “{key[1]}”")
    remaining = [entry for entry in entries if entry.key != key]
    return old, _LOCKOUT if _locks_out(ctx, account, old, remaining) else ""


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


def _form(account: Account) -> Form:
    actions = {action: action for action in ACTIONS}
    return Form(
        title=f"Policy entry for {account.user.name}",
        fields=[
            Field(
                name="resource",
                label="Resource",
                hint="such as Topic:orders, Group:shop-*, Cluster:* or *",
            ),
            Field(name="decision", label="Decision", choices=_DECISIONS),
            Field(name="actions", label="Actions", choices=actions, is_multiple=True),
            Field(
                name="sources",
                label="Source addresses",
                hint="optional, separated by commas, such as 10.0.0.0/24",
            ),
            Field(name="policy", label="Policy", choices=_POLICIES),
        ],
        hidden=account.fields,
        back=account.address,
    )
