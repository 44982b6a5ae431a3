"""The pages that change a consumer group's settings."""

from starlette.responses import Response

from dledger_py.admin.definitions import stored_settings
from dledger_py.admin.definitions.definition_files import Settings
from dledger_py.client.errors import ClientError
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.forms import wants_preview
from dledger_py.console.pages.settings_editor import SettingsEditor
from dledger_py.console.settings import GROUP_SETTINGS


async def form(ctx: PageRequest) -> Response:
    editor = await _editor(ctx)
    if not wants_preview(ctx):
        return editor.form.show(ctx)
    try:
        new = await editor.validate()
    except (Rejected, ClientError) as error:
        return editor.form.show(ctx, error)
    warnings = [
        warning
        for broker, old in editor.stored.by_broker.items()
        for warning in _warnings(old, new[broker])
    ]
    return editor.preview([], list(dict.fromkeys(warnings)))


async def save(ctx: PageRequest) -> Response:
    editor = await _editor(ctx)
    return await editor.save("change_group_settings", group=editor.stored.name)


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
        "retryQueueNums": "Messages that fail are no longer retried, and may be discarded.",
    }
    return [warning for key, warning in when_disabled.items() if old[key] and not new[key]]
