"""The pages that list, create, change and delete users.

Invariants:
- The console generates every secret that it sets. A secret appears only in the response to the
  request that set it, and never in a form, an address, a session or the log.
- Users cannot delete, disable or demote themselves, or replace their own secrets. Only a super user
  can change a super user, so the console never removes the last one.
"""

import secrets
from collections.abc import Mapping, Sequence
from typing import Final

from attrs import evolve, frozen
from starlette.responses import Response

from dledger_py.access.users import check_name
from dledger_py.admin import UnknownName, User
from dledger_py.admin.access.secrets import SECRET_BYTES
from dledger_py.client.errors import ClientError, Indefinite
from dledger_py.console import summaries
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import counted, link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.edited_fields import is_edited, shown_values
from dledger_py.console.pages.errors import describe
from dledger_py.console.pages.forms import Field, Fields, Form, confirm, wants_preview

_TYPES: Final = {"normal": "Normal: its policies apply", "super": "Super: it has all permissions"}
_STATUSES: Final = {"enabled": "Enabled", "disabled": "Disabled"}
_SECRET_EFFECT: Final = "A secret key is generated and shown once, on the next page."


@frozen(kw_only=True)
class Account:
    """The user that a request names."""

    user: User
    cluster: str
    differs_in: Sequence[str]
    """The broker groups in which the user is missing or has another type or status."""

    @property
    def fields(self) -> Fields:
        return [("name", self.user.name), ("cluster", self.cluster)]

    @property
    def address(self) -> str:
        return link("/user", **dict(self.fields))


async def listing(ctx: PageRequest) -> Response:
    cluster = await _cluster(ctx)
    users = await ctx.viewer.reader.users(cluster=cluster)
    query = ctx.text("q", "").lower()
    return ctx.show(
        "users",
        cluster=cluster,
        clusters=sorted((await ctx.viewer.reader.cluster_routes()).cluster_addr_table),
        page=ctx.slice([row for row in users.items() if query in row[0].name.lower()]),
    )


async def user(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    entries = await ctx.viewer.reader.policies(account.user.name, cluster=account.cluster)
    quotas = await summaries.quotas_of(ctx.viewer.reader, "user", account.user.name)
    return ctx.show("user", account=account, quotas=quotas, page=ctx.slice(list(entries.items())))


async def creation_form(ctx: PageRequest) -> Response:
    cluster = await _cluster(ctx)
    form = _creation_form(cluster)
    if not wants_preview(ctx):
        return form.show(ctx)
    try:
        new = await _new_user(ctx, cluster)
    except (Rejected, ValueError) as error:
        return form.show(ctx, error)
    effects = [f"{new.name} is created in every broker group of {cluster}.", _SECRET_EFFECT]
    if not new.super_user:
        effects.append("The user has no permissions until you add a policy entry.")
    return form.preview(
        ctx,
        title=f"Create the user {new.name}",
        effects=effects,
        warnings=[f"{new.name} will have all permissions."] if new.super_user else [],
        button="Create user",
    )


async def create(ctx: PageRequest) -> Response:
    cluster = await _cluster(ctx)
    try:
        account = Account(user=await _new_user(ctx, cluster), cluster=cluster, differs_in=())
        return await _store_with_new_secret(ctx, "create_user", account, based_on=())
    except (Rejected, ClientError, ValueError) as error:
        return _creation_form(cluster).show(ctx, error)


async def settings_form(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    form, old = _settings_form(ctx, account), account.user
    if not wants_preview(ctx):
        return form.show(ctx)
    try:
        new = _changed_user(ctx, account)
    except Rejected as error:
        return form.show(ctx, error)
    effects = [
        f"{new.name} is a super user." if new.super_user else f"{new.name}'s policies apply.",
        f"Servers {'accept' if new.enabled else 'reject'} the user's requests.",
    ]
    warnings = []
    if new.super_user and not old.super_user:
        warnings.append(f"{new.name} will have all permissions.")
    if old.enabled and not new.enabled:
        warnings.append("Applications that use this user stop working immediately.")
    return form.preview(
        ctx, title=f"Change {new.name}", effects=effects, warnings=warnings, button="Save user"
    )


async def save(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    try:
        old, new = account.user, _changed_user(ctx, account)
        repairs = bool(account.differs_in)  # Only then is an unchanged value written too.
        super_user = new.super_user if repairs or new.super_user != old.super_user else None
        enabled = new.enabled if repairs or new.enabled != old.enabled else None
        with ctx.audit_change(
            "change_user", subject=new.name, super_user=new.super_user, enabled=new.enabled
        ):
            await ctx.viewer.admin.update_user(
                new.name, super_user=super_user, enabled=enabled, cluster=account.cluster
            )
    except (Rejected, ClientError) as error:
        return _settings_form(ctx, account).show(ctx, error)
    return ctx.redirect(account.address, "The user was saved.")


async def preview_new_secret(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    effects = [_SECRET_EFFECT, "The user keeps its policies."]
    if account.differs_in:
        effects.append(f"The user is created or corrected in {', '.join(account.differs_in)}.")
    return confirm(
        ctx,
        title=f"Replace the secret of {account.user.name}",
        effects=effects,
        warnings=["Applications that use the old secret stop working immediately."],
        obstacle=_lockout(ctx, account, "replace your own secret"),
        button="Replace secret",
        fields=account.fields,
        back=account.address,
    )


async def replace_secret(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    if obstacle := _lockout(ctx, account, "replace your own secret"):
        raise Rejected(obstacle, 409)
    based_on = None if account.differs_in else [account.user]
    return await _store_with_new_secret(ctx, "replace_secret", account, based_on)


async def preview_deletion(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    name = account.user.name
    entries = await ctx.viewer.reader.policies(name, cluster=account.cluster)
    return confirm(
        ctx,
        title=f"Delete the user {name}",
        effects=[
            f"{name} is removed from every broker group, together with its secret and "
            f"{counted(len(entries), 'policy entry', 'policy entries')}."
        ],
        warnings=["Applications that use this user stop working immediately."],
        obstacle=_lockout(ctx, account, "delete your own user"),
        button="Delete user",
        fields=account.fields,
        back=account.address,
    )


async def delete(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    if obstacle := _lockout(ctx, account, "delete your own user"):
        raise Rejected(obstacle, 409)
    name = account.user.name
    with ctx.audit_change("delete_user", subject=name):
        await ctx.viewer.admin.delete_user(name, cluster=account.cluster)
    return ctx.redirect(link("/users", cluster=account.cluster), f"The user {name} was deleted.")


async def requested_account(ctx: PageRequest) -> Account:
    """Return the user that the request names. **Raises** UnknownName if it does not exist."""
    name, cluster = ctx.text("name"), await _cluster(ctx)
    variants = _named(await ctx.viewer.admin.users(cluster=cluster), name)
    if not variants:
        raise UnknownName(f"there is no user “{name}”")
    # If the broker groups disagree, use the variant with the fewest rights.
    least = min(variants, key=lambda variant: (variant.enabled, variant.super_user))
    return Account(user=least, cluster=cluster, differs_in=variants[least])


async def _cluster(ctx: PageRequest) -> str:
    """Return the cluster whose users are requested. The default is the first one."""
    if ctx.viewer.user is None:
        raise Rejected(
            "This cluster does not enforce access control, so you cannot sign in to manage its "
            "users. Use the command “dledger access” instead.",
            403,
        )
    clusters = sorted((await ctx.viewer.reader.cluster_routes()).cluster_addr_table)
    if not clusters:
        raise Rejected("No broker has registered with the name servers.", 503)
    return ctx.choice("cluster", clusters)


def _named(users: Mapping[User, tuple[str, ...]], name: str) -> dict[User, tuple[str, ...]]:
    return {variant: groups for variant, groups in users.items() if variant.name == name}


async def _new_user(ctx: PageRequest, cluster: str) -> User:
    name = ctx.text("name", "")
    check_name(name)
    if _named(await ctx.viewer.admin.users(cluster=cluster), name):
        raise Rejected(f"The user “{name}” already exists.", 409)
    return User(name=name, super_user=ctx.choice("type", list(_TYPES)) == "super")


def _changed_user(ctx: PageRequest, account: Account) -> User:
    values = _field_values(account.user)
    for name, choices in (("type", _TYPES), ("status", _STATUSES)):
        if is_edited(ctx, name, values[name]):
            values[name] = ctx.choice(name, list(choices))
    new = evolve(
        account.user,
        super_user=values["type"] == "super",
        enabled=values["status"] == "enabled",
    )
    if new == account.user and not account.differs_in:
        raise Rejected("These are the current settings, so there is nothing to change.")
    if obstacle := _lockout(ctx, account, "change your own type or status"):
        raise Rejected(obstacle, 409)
    return new


def _lockout(ctx: PageRequest, account: Account, action: str) -> str:
    if account.user.name != ctx.viewer.user:
        return ""
    return (
        f"You cannot {action}, because that could lock you out. Sign in as another administrator, "
        "or use the command “dledger access”."
    )


async def _store_with_new_secret(
    ctx: PageRequest, action: str, account: Account, based_on: Sequence[User] | None
) -> Response:
    """Store a user with a new secret. Show the secret unless it has certainly not been stored."""
    new, secret = account.user, secrets.token_hex(SECRET_BYTES)
    status, problem = 200, ""
    try:
        with ctx.audit_change(action, subject=new.name, super_user=new.super_user):
            await ctx.viewer.admin.create_user(
                new.name,
                secret,
                super_user=new.super_user,
                enabled=new.enabled,
                cluster=account.cluster,
                based_on=based_on,
            )
    except Indefinite as error:
        status, problem = describe(ctx, error)
    return ctx.show("secret", status, account=account, secret=secret, problem=problem)


def _creation_form(cluster: str) -> Form:
    return Form(
        title="Create a user",
        fields=[
            Field(name="name", label="Name", hint="which is also the access key"),
            Field(name="type", label="Type", choices=_TYPES),
        ],
        hidden=[("cluster", cluster)],
        back=link("/users", cluster=cluster),
    )


def _field_values(user: User) -> dict[str, str]:
    return {
        "type": "super" if user.super_user else "normal",
        "status": "enabled" if user.enabled else "disabled",
    }


def _settings_form(ctx: PageRequest, account: Account) -> Form:
    values = _field_values(account.user)
    return Form(
        title=f"Settings of {account.user.name}",
        fields=[
            Field(name="type", label="Type", choices=_TYPES, initial=values["type"]),
            Field(name="status", label="Status", choices=_STATUSES, initial=values["status"]),
        ],
        hidden=[*account.fields, *shown_values(ctx, values)],
        back=account.address,
    )
