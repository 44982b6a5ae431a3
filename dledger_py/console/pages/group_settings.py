"""The pages that change a consumer group's settings and attributes."""

from typing import Final

from starlette.responses import Response

from dledger_py.admin import groups
from dledger_py.admin.costs import plans
from dledger_py.admin.definitions import stored_settings
from dledger_py.admin.definitions.definition_files import Settings
from dledger_py.client.errors import ClientError
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.edited_fields import is_edited
from dledger_py.console.pages.errors import describe
from dledger_py.console.pages.forms import confirm, wants_preview
from dledger_py.console.pages.settings_editor import SettingsEditor
from dledger_py.console.settings import GROUP_SETTINGS
from dledger_py.remoting.commands import attribute_names as keys

ATTRIBUTE_HINTS: Final = {
    keys.ORDER_SCOPE: "queue (default) or message_group",
    keys.PRIORITY_FACTOR: "0 to 100 (default)",
    keys.PRIORITY_RETRIES: "keep (default) or last",
    keys.LITE_PARENT: "the parent topic, which makes this a lite group",
    keys.LITE_MODEL: "Shared (default) or Exclusive",
    keys.LITE_CLIENT_QUOTA: f"lite topics per client (default {keys.LITE_CLIENT_QUOTA_DEFAULT})",
    keys.LITE_WILDCARD: "any value subscribes to all lite topics",
    keys.LITE_RESET_ON_EVICTION: "true or false (default)",
    keys.LITE_RESET_ON_UNSUBSCRIBE: "true or false (default)",
}
COUNT_ATTRIBUTES: Final = (keys.PRIORITY_FACTOR, keys.LITE_CLIENT_QUOTA)


async def form(ctx: PageRequest) -> Response:
    editor = await _editor(ctx)
    if not wants_preview(ctx):
        return editor.form.show(ctx)
    try:
        new = await editor.validate()
        costs = await plans.of_plan(ctx.viewer.admin, editor.stored.plan(new))
    except (Rejected, ClientError) as error:
        return editor.form.show(ctx, error)
    warnings = [
        warning
        for broker, old in editor.stored.by_broker.items()
        for warning in _warnings(old, new[broker])
    ]
    return editor.preview([], costs, [*dict.fromkeys(warnings)])


async def save(ctx: PageRequest) -> Response:
    editor = await _editor(ctx)
    return await editor.save("change_group_settings", group=editor.stored.name)


async def attribute_form(ctx: PageRequest) -> Response:
    group = ctx.text("group")
    entries = await groups.settings(ctx.viewer.reader, group)
    values = {key: value for entry in entries for key, value in entry.config.attributes.items()}
    return ctx.show("attributes", group=group, hints=ATTRIBUTE_HINTS, values=values, problem="")


async def change_attributes(ctx: PageRequest) -> Response:
    """Set the attributes that have a value, and remove the others."""
    admin, group = ctx.viewer.admin, ctx.text("group")
    typed = {key: ctx.text(key, "") for key in ATTRIBUTE_HINTS}
    try:
        values = typed | {key: str(ctx.number(key)) for key in COUNT_ATTRIBUTES if typed[key]}
        values = {key: value for key, value in values.items() if is_edited(ctx, key)}
        if "confirmed" not in ctx.fields and (
            costs := await groups.preview_attributes(admin, group, values)
        ):
            shown = [item for item in ctx.fields.items() if item[0].startswith("was.")]
            return confirm(
                ctx,
                title=f"Change the attributes of {group}",
                effects=["The attributes are saved in every broker group."],
                warnings=[*map(str, costs)],
                button="Save attributes",
                fields=[("group", group), *typed.items(), *shown, ("confirmed", "yes")],
                back=link("/group/attributes", group=group),
            )
        with ctx.audit_change("change_group_attributes", group=group, attributes=values):
            await groups.replace_attributes(admin, group, values, force=True)
    except (Rejected, ClientError) as error:
        status, problem = describe(ctx, error)
        return ctx.show(
            "attributes", status, group=group, hints=ATTRIBUTE_HINTS, values=typed, problem=problem
        )
    return ctx.redirect(link("/group", name=group), "The attributes were saved.")


async def _editor(ctx: PageRequest) -> SettingsEditor:
    name = ctx.text("name")
    stored = await stored_settings.of_group(ctx.viewer.admin, name)
    return SettingsEditor(
        ctx=ctx, table=GROUP_SETTINGS, stored=stored, back=link("/group", name=name)
    )


def _warnings(old: Settings, new: Settings) -> list[str]:
    when_disabled = {
        "consumeEnable": "The group's consumers stop receiving messages, so its lag grows.",
        "consumeBroadcastEnable": "Broadcasting consumers of the group stop receiving messages.",
        "retryQueueNums": "Messages that fail become dead letters without a retry.",
    }
    return [warning for key, warning in when_disabled.items() if old[key] and not new[key]]
