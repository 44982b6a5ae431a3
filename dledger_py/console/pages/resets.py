"""The pages that preview and reset a consumer group's offsets in a topic."""

import time
from datetime import UTC

from attrs import frozen
from starlette.responses import Response

from dledger_py.admin import groups
from dledger_py.admin.consumers.reset_preview import OffsetMove, costs_of_reset, preview_reset
from dledger_py.client.errors import AccessDenied, ClientError
from dledger_py.console import summaries
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import counted, link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.forms import Fields
from dledger_py.remoting.commands.lite_admin import ALL_LITE_TOPICS
from dledger_py.values.times import MARKER_MAX, format_time, parse_time_ms


@frozen
class Target:
    """The point from which a consumer group continues."""

    at_ms: int
    text: str
    fields: Fields
    """The fields that confirm the reset. A time such as `1h ago` stays as it was previewed."""


async def preview(ctx: PageRequest) -> Response:
    reader, group, topic = ctx.viewer.reader, ctx.text("group"), ctx.text("topic")
    await groups.any_settings(reader, group)  # This raises if the group does not exist.
    moves: tuple[OffsetMove, ...] = ()
    target, problem, warning = None, "", ""
    if "to" in ctx.fields:
        try:
            target = _target(ctx)
            warning = " ".join(map(str, await costs_of_reset(reader, group, topic, target.at_ms)))
            if topic == await summaries.lite_parent(reader, group):
                return _confirm_lite_reset(ctx, group, topic, target, warning)
            moves = await preview_reset(reader, group, topic, target.at_ms)
        except Rejected as error:
            problem = str(error)
    return ctx.show(
        "reset",
        400 if problem else 200,
        group=group,
        topic=topic,
        moves=moves,
        page=ctx.slice([move for move in moves if not move.is_empty_level]),
        problem=problem,
        target=target,
        warning=warning,
    )


async def reset(ctx: PageRequest) -> Response:
    group, topic, target = ctx.text("group"), ctx.text("topic"), _target(ctx)
    with ctx.audit_change("reset_offsets", group=group, topic=topic, at_ms=target.at_ms):
        try:
            new_offsets = await groups.reset(
                ctx.viewer.admin, group, topic, at_ms=target.at_ms, force=True
            )
        except ClientError as error:
            if not isinstance(error, AccessDenied):
                error.add_note(
                    "If the topic spans several broker groups, some of them may have reset "
                    "their offsets."
                )
            raise
    is_lite = any(offset.queue_id == ALL_LITE_TOPICS for offset in new_offsets)
    scope = "all lite topics" if is_lite else counted(len(new_offsets), "queue")
    notice = f"The offsets were reset in {scope} of {topic}, to {target.text}."
    return ctx.redirect(link("/group", name=group), notice)


def _confirm_lite_reset(
    ctx: PageRequest, group: str, topic: str, target: Target, warning: str
) -> Response:
    return ctx.show(
        "confirm",
        title=f"Reset offsets in {topic}",
        effects=[
            f"{group} continues from {target.text} in every lite topic of {topic}.",
            "The group receives later messages again, and skips earlier ones that it has not "
            "consumed.",
        ],
        obstacle="",
        warning=warning,
        is_dangerous=True,
        button="Reset offsets",
        fields=[("group", group), ("topic", topic), *target.fields],
        back=ctx.current_url(to=None),
    )


def _target(ctx: PageRequest) -> Target:
    to, at_ms = ctx.choice("to", ("time", "oldest", "end")), 0
    if to == "time":
        try:
            at_ms = parse_time_ms(ctx.text("time", ""), now_ms=int(time.time() * 1000), zone=UTC)
        except ValueError as error:
            raise Rejected(f"“Point in time”: {error}.") from None
    if to == "end" or at_ms < 0:
        return Target(groups.END_OF_QUEUE_MS, "the end", (("to", "end"),))
    if at_ms <= MARKER_MAX:
        return Target(0, "the oldest message", (("to", "oldest"),))
    text = format_time(at_ms, zone=UTC)
    return Target(at_ms, text.replace("+00:00", " UTC"), (("to", "time"), ("time", text)))
