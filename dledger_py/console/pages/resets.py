"""The pages that preview and reset a consumer group's offsets in a topic."""

from datetime import UTC, datetime, timedelta

from starlette.responses import Response

from dledger_py.admin import groups
from dledger_py.admin.reset_preview import OffsetMove, preview_reset
from dledger_py.client.errors import AccessDenied, ClientError
from dledger_py.console import summaries
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import counted, link
from dledger_py.console.page_request import PageRequest
from dledger_py.remoting.commands.lite_admin import ALL_LITE_TOPICS


async def preview(ctx: PageRequest) -> Response:
    reader, group, topic = ctx.viewer.reader, ctx.text("group"), ctx.text("topic")
    await groups.settings(reader, group)  # This raises if the group does not exist.
    moves: tuple[OffsetMove, ...] = ()
    problem = ""
    if "to" in ctx.fields:
        try:
            at_ms = _target_ms(ctx)
            if topic == await summaries.lite_parent(reader, group):
                return _confirm_lite_reset(ctx, group, topic)
            moves = await preview_reset(reader, group, topic, at_ms)
        except Rejected as error:
            problem = str(error)
    return ctx.show(
        "reset",
        400 if problem else 200,
        group=group,
        topic=topic,
        moves=moves,
        page=ctx.slice(moves),
        problem=problem,
        an_hour_ago=f"{datetime.now(UTC) - timedelta(hours=1):%Y-%m-%dT%H:%M}",
    )


async def reset(ctx: PageRequest) -> Response:
    group, topic, at_ms = ctx.text("group"), ctx.text("topic"), _target_ms(ctx)
    with ctx.audit_change("reset_offsets", group=group, topic=topic, at_ms=at_ms):
        try:
            new_offsets = await groups.reset(ctx.viewer.admin, group, topic, at_ms=at_ms)
        except ClientError as error:
            if not isinstance(error, AccessDenied):
                error.add_note(
                    "If the topic spans several broker groups, some of them may have reset "
                    "their offsets."
                )
            raise
    is_lite = any(offset.queue_id == ALL_LITE_TOPICS for offset in new_offsets)
    scope = "all lite topics" if is_lite else counted(len(new_offsets), "queue")
    notice = f"The offsets were reset in {scope} of {topic}."
    return ctx.redirect(link("/group", name=group), notice)


def _confirm_lite_reset(ctx: PageRequest, group: str, topic: str) -> Response:
    to, time = ctx.text("to", "time"), ctx.text("time", "")
    target = {"oldest": "the oldest message", "end": "the end"}.get(to, time.replace("T", " "))
    return ctx.show(
        "confirm",
        title=f"Reset offsets in {topic}",
        effects=[
            f"{group} continues from {target} in every lite topic of {topic}.",
            "The group receives later messages again, and skips earlier ones that it has not "
            "consumed.",
        ],
        obstacle="",
        warning="",
        is_dangerous=True,
        button="Reset offsets",
        fields=[("group", group), ("topic", topic), ("to", to), ("time", time)],
        back=ctx.current_url(to=None),
    )


def _target_ms(ctx: PageRequest) -> int:
    target = ctx.choice("to", ("time", "oldest", "end"))
    if target != "time":
        return 0 if target == "oldest" else groups.END_OF_QUEUE_MS
    try:
        time = datetime.fromisoformat(ctx.text("time", ""))
    except ValueError:
        raise Rejected("Enter a date and a time, such as 2026-03-01 14:30.") from None
    return max(0, round(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1000))
