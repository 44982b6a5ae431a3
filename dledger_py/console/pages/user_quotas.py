"""The form, preview and change that edit the quotas of a user."""

from collections.abc import Mapping
from typing import Final

from attrs import evolve
from starlette.responses import Response

from dledger_py.admin.definitions.definition_files import Settings
from dledger_py.client.errors import ClientError
from dledger_py.console.checks import Rejected
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.edited_fields import is_edited, shown_values
from dledger_py.console.pages.forms import Form, wants_preview
from dledger_py.console.pages.settings_editor import field_for
from dledger_py.console.pages.users import Account, requested_account
from dledger_py.console.settings import Setting, common_text, describe_value, quota_settings

_LIMITS: Final = {
    direction: [
        evolve(setting, key=f"{direction}.{setting.key}") for setting in quota_settings(verb)
    ]
    for direction, verb in (("send", "sent"), ("receive", "received"))
}
"""The limits on messages and on bytes in each direction, as if they were attributes of the user."""

_TABLE: Final = [setting for limits in _LIMITS.values() for setting in limits]


async def form(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    old = await _stored(ctx, account)
    quota_form = _form(ctx, account, old)
    if not wants_preview(ctx):
        return quota_form.show(ctx)
    try:
        new = {broker: _entered(ctx, old) for broker in old}
        if new == old:
            raise Rejected("These are the current quotas, so there is nothing to change.")
    except Rejected as error:
        return quota_form.show(ctx, error)
    effects = [
        f"“{setting.label}” changes from {before} to {after}."
        for setting in _TABLE
        if (before := describe_value(setting, old)) != (after := describe_value(setting, new))
    ]
    return quota_form.preview(
        ctx,
        title=f"Change the quotas of {account.user.name}",
        effects=[*effects, f"The change applies to {', '.join(old)}."],
        button="Save quotas",
    )


async def save(ctx: PageRequest) -> Response:
    account = await requested_account(ctx)
    name, old = account.user.name, await _stored(ctx, account)
    try:
        rates = {key: int(text) for key, text in _entered(ctx, old)["attributes"].items()}
        with ctx.audit_change("change_user_quotas", subject=name, settings=rates):
            for direction, (messages, size) in _LIMITS.items():
                if _is_kept(ctx, messages, old) and _is_kept(ctx, size, old):
                    continue
                await ctx.viewer.admin.set_quota(
                    "user",
                    name,
                    direction=direction,
                    messages_per_second=rates.get(messages.key),
                    bytes_per_second=rates.get(size.key),
                    cluster=account.cluster,
                )
    except (Rejected, ClientError) as error:
        return _form(ctx, account, await _stored(ctx, account)).show(ctx, error)
    return ctx.redirect(account.address, "The quotas were saved.")


def _entered(ctx: PageRequest, stored: Mapping[str, Settings]) -> Settings:
    settings: Settings = {"attributes": {}}
    for setting in _TABLE:
        is_kept = _is_kept(ctx, setting, stored)
        text = common_text(setting, stored) if is_kept else ctx.text(setting.key, "")
        settings = setting.changed(settings, text or "")
    return settings


def _is_kept(ctx: PageRequest, setting: Setting, stored: Mapping[str, Settings]) -> bool:
    """Check whether a limit is the same in all broker groups, and the user has not edited it."""
    text = common_text(setting, stored)
    return text is not None and not is_edited(ctx, setting.key, text)


async def _stored(ctx: PageRequest, account: Account) -> dict[str, Settings]:
    """Return the user's limits in each broker group of the cluster."""
    brokers = (await ctx.viewer.admin.cluster_routes()).cluster_addr_table.get(account.cluster, ())
    limits: dict[str, dict[str, str]] = {broker: {} for broker in sorted(brokers)}
    for row in await ctx.viewer.admin.quotas(cluster=account.cluster):
        if (row.kind, row.name) == ("user", account.user.name):
            rates = (row.messages_per_second, row.bytes_per_second)
            limits.setdefault(row.broker_name, {}).update(
                (setting.key, str(rate))
                for setting, rate in zip(_LIMITS[row.direction], rates, strict=True)
                if rate
            )
    return {broker: {"attributes": attributes} for broker, attributes in limits.items()}


def _form(ctx: PageRequest, account: Account, stored: Mapping[str, Settings]) -> Form:
    def hint(setting: Setting) -> str:
        is_common = common_text(setting, stored) is not None
        return setting.hint if is_common else f"currently {describe_value(setting, stored)}"

    fields = [evolve(field_for(setting, stored), hint=hint(setting)) for setting in _TABLE]
    shown = shown_values(ctx, {field.name: field.initial for field in fields})
    return Form(
        title=f"Quotas of {account.user.name}",
        fields=fields,
        hidden=[*account.fields, *shown],
        back=account.address,
    )
