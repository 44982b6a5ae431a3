"""The pages that create, edit and delete topics. Each change has a preview."""

from contextlib import suppress
from typing import Final

import trio
from starlette.responses import Response

from dledger_py.admin import retention
from dledger_py.admin.costs import plans, unfinished
from dledger_py.admin.definitions import definitions, stored_settings
from dledger_py.admin.definitions.definition_files import Settings
from dledger_py.admin.definitions.stored_settings import StoredSettings
from dledger_py.admin.requests.missing_groups import describe_missing, missing_so_far
from dledger_py.client.errors import ClientError, NoRoute
from dledger_py.console import storage, summaries
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import counted, link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.forms import (
    Field,
    Form,
    confirm,
    harmless_effects,
    require_consent,
    wants_preview,
)
from dledger_py.console.pages.settings_editor import SettingsEditor, apply_plan, field_for
from dledger_py.console.settings import (
    READ_QUEUES,
    WRITE_QUEUES,
    Setting,
    summarise,
    topic_settings,
)
from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE
from dledger_py.remoting.commands.json_bodies import plain
from dledger_py.remoting.commands.topic_permissions import PERM_READ, PERM_WRITE
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger_py.remoting.commands.topics import TopicConfig

ROUTE_TIMEOUT_S: Final = 3.0  # Brokers report a new topic to the name servers immediately.


async def creation_form(ctx: PageRequest) -> Response:
    form = await _creation_form(ctx)
    if not wants_preview(ctx):
        return form.show(ctx)
    try:
        stored, new = await _new_topic(ctx)
        await definitions.check(ctx.viewer.admin, stored.plan(new))
    except (Rejected, ClientError) as error:
        return form.show(ctx, error)
    values = summarise(await _table(ctx), new)
    consequences = await plans.of_plan(ctx.viewer.reader, stored.plan(new))
    return form.preview(
        ctx,
        title=f"Create the topic {stored.name}",
        effects=[
            f"The topic is created on {', '.join(new)}.",
            *(f"{label}: {value}" for label, value in values.items()),
            *harmless_effects(consequences),
        ],
        costs=consequences,
        button="Create topic",
    )


async def create(ctx: PageRequest) -> Response:
    form = await _creation_form(ctx)
    try:
        stored, new = await _new_topic(ctx)
        values = {setting.key: ctx.text(setting.key, "") for setting in await _table(ctx)}
        with ctx.audit_change("create_topic", topic=stored.name, settings=values):
            await apply_plan(ctx, stored.plan(new))
    except (Rejected, ClientError) as error:
        return form.show(ctx, error)
    with trio.move_on_after(ROUTE_TIMEOUT_S), suppress(ClientError):
        while await _routed_groups(ctx, stored.name) < len(new):  # noqa: ASYNC110 (no event)
            await trio.sleep(0.05)
    return ctx.redirect(link("/topic", name=stored.name), "The topic was created.")


async def settings_form(ctx: PageRequest) -> Response:
    editor = await _editor(ctx)
    if not wants_preview(ctx):
        return editor.form.show(ctx)
    try:
        new = await editor.validate()
        consequences = await plans.of_plan(ctx.viewer.admin, editor.stored.plan(new))
    except (Rejected, ClientError) as error:
        return editor.form.show(ctx, error)
    old = editor.stored.by_broker
    effects = harmless_effects(consequences)
    warnings = [text for broker in old for text in _warnings(old[broker], new[broker])]
    removed = [
        f"{_queue_range(new[broker][READ_QUEUES.key], old[broker][READ_QUEUES.key])} on {broker}"
        for broker in old
        if new[broker][READ_QUEUES.key] < old[broker][READ_QUEUES.key]
    ]
    if removed:
        effects.append(f"Consumers stop reading {', '.join(removed)}.")
    return editor.preview(list(dict.fromkeys(effects)), consequences, list(dict.fromkeys(warnings)))


async def save(ctx: PageRequest) -> Response:
    editor = await _editor(ctx)
    return await editor.save("change_topic", topic=editor.stored.name)


async def preview_deletion(ctx: PageRequest) -> Response:
    reader, stored = ctx.viewer.reader, await _existing_topic(ctx)
    name = stored.name
    summary = await summaries.topic_summary(reader, name)
    noun = "dead letter" if name.startswith(DEAD_LETTER_PREFIX) else "message"
    addresses = [stored.addresses[broker] for broker in stored.by_broker]
    costs = await unfinished.of_topic_deletion(reader, addresses, name)
    storages = await retention.preview_deletion(reader, addresses, name)
    messages = sum(item.log_messages + item.archive_messages for item in storages)
    effects = [
        f"The topic is removed from {', '.join(stored.by_broker)}, together with "
        f"{counted(messages if storages else summary.messages, noun)} "
        f"in {counted(len(summary.queues), 'queue')}."
    ]
    retries = [retry for item in storages for retry in (item.deleted_retries or {}).values()]
    if count := sum(retry.messages for retry in retries):
        effects.append(
            f"Retry topics lose {counted(count, 'archived message')} that this topic's retention "
            "rule was keeping."
        )
    if not name.startswith((DEAD_LETTER_PREFIX, RETRY_PREFIX)):
        effects += [
            "Its consumer groups lose their offsets in it. Its dead letters are kept.",
            "If topics are created automatically, the next send creates the topic again.",
        ]
    return confirm(
        ctx,
        title=f"Delete the topic {name}",
        effects=effects,
        costs=costs,
        warnings=["The messages become unreachable, even if you create the topic again."],
        obstacle=await _deletion_obstacle(ctx, name),
        button="Delete topic",
        fields=[("name", name)],
        back=link("/topic", name=name),
    )


async def delete(ctx: PageRequest) -> Response:
    admin, stored = ctx.viewer.admin, await _existing_topic(ctx)
    if obstacle := await _deletion_obstacle(ctx, stored.name):
        raise Rejected(obstacle, 409)
    addresses = [stored.addresses[broker] for broker in stored.by_broker]
    require_consent(ctx, await unfinished.of_topic_deletion(admin, addresses, stored.name))
    clusters = (await admin.cluster_routes()).cluster_addr_table
    with ctx.audit_change("delete_topic", topic=stored.name):
        for cluster, brokers in clusters.items():
            if not stored.by_broker.keys().isdisjoint(brokers):
                await admin.delete_topic(stored.name, cluster=cluster, force=True)
    return ctx.redirect("/topics", f"The topic {stored.name} was deleted.")


async def _deletion_obstacle(ctx: PageRequest, topic: str) -> str:
    if summaries.is_reserved(topic, await ctx.viewer.reader.cluster_routes()):
        return f"{topic} is a system topic, so it cannot be deleted."
    if missing := missing_so_far():
        return (
            f"The topic cannot be deleted everywhere, because {describe_missing(missing)}. "
            "Try again when all broker groups are available."
        )
    return ""


async def _table(ctx: PageRequest) -> tuple[Setting, ...]:
    return topic_settings(await storage.default_retention(ctx))


async def _creation_form(ctx: PageRequest) -> Form:
    clusters = sorted((await ctx.viewer.reader.cluster_routes()).cluster_addr_table)
    fields = [Field(name="name", label="Name", hint="letters, digits, _, -, % and |")]
    if len(clusters) > 1:
        choices = {cluster: cluster for cluster in clusters}
        fields.append(Field(name="cluster", label="Cluster", choices=choices))
    fields += [field_for(setting, {}) for setting in await _table(ctx)]
    return Form(title="Create a topic", fields=fields, back="/topics")


async def _new_topic(ctx: PageRequest) -> tuple[StoredSettings, dict[str, Settings]]:
    """Return the requested topic's current and new settings in each broker group."""
    admin, name = ctx.viewer.admin, ctx.text("name", "")
    if not name:
        raise Rejected("Enter a name for the topic.")
    if summaries.is_reserved(name, await admin.cluster_routes()):
        raise Rejected(f"The name “{name}” is reserved for a system topic.")
    settings: Settings = plain(TopicConfig(topic_name=name))
    for setting in await _table(ctx):
        settings = setting.changed(settings, ctx.text(setting.key, setting.default))
    cluster = ctx.text("cluster", "") or await admin.only_cluster()
    stored = await stored_settings.of_topic(admin, name, cluster)
    new = {broker: settings for broker in stored.addresses if broker not in stored.by_broker}
    if not new:
        raise Rejected(f"The topic “{name}” already exists.", 409)
    return stored, new


async def _routed_groups(ctx: PageRequest, topic: str) -> int:
    try:
        return len((await ctx.viewer.admin.topic_route(topic)).broker_datas)
    except NoRoute:
        return 0


async def _existing_topic(ctx: PageRequest) -> StoredSettings:
    stored = await stored_settings.of_topic(ctx.viewer.admin, ctx.text("name"))
    if not stored.by_broker:
        raise NoRoute(stored.name, "it does not exist")
    return stored


async def _editor(ctx: PageRequest) -> SettingsEditor:
    stored = await _existing_topic(ctx)
    back = link("/topic", name=stored.name)
    table = topic_settings((await storage.default_retention(ctx)).within(stored.by_broker))
    return SettingsEditor(ctx=ctx, table=table, stored=stored, back=back)


def _warnings(old: Settings, new: Settings) -> list[str]:
    warnings = []
    lost_permissions = old["perm"] & ~new["perm"]
    if lost_permissions & PERM_WRITE or (old[WRITE_QUEUES.key] and not new[WRITE_QUEUES.key]):
        warnings.append("Producers can no longer send to the topic.")
    if lost_permissions & PERM_READ:
        warnings.append("All of the topic's messages become unreachable for consumers.")
    if old["attributes"].get(MESSAGE_TYPE) != new["attributes"].get(MESSAGE_TYPE):
        warnings.append("Sends may be rejected if their messages do not have the new type.")
    return warnings


def _queue_range(first: int, end: int) -> str:
    return f"queue {first}" if end - first == 1 else f"queues {first} to {end - 1}"
