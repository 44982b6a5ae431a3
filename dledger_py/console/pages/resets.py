"""The pages that preview and reset a consumer group's offsets in a topic."""

import re
import time
from datetime import UTC, datetime
from typing import Final

from attrs import frozen
from starlette.responses import Response

from dledger_py.admin import groups
from dledger_py.admin.consumers.reset_preview import costs_of_reset, preview_reset
from dledger_py.admin.costs.check import needing_consent
from dledger_py.admin.requests.missing_groups import describe_missing, missing_so_far
from dledger_py.client.errors import AccessDenied, ClientError
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import counted, link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.forms import Fields, consent_fields, harmless_effects, require_consent
from dledger_py.remoting.commands.lite_admin import ALL_LITE_TOPICS
from dledger_py.values.times import MARKER_MAX, format_time, parse_time_ms

TIME_OF_DAY: Final = re.compile(r"[0-9]{1,2}:[0-9]{2}")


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
    target, result, problem = None, None, ""
    if "to" in ctx.fields:
        try:
            target = _target(ctx)
            result = await preview_reset(reader, group, topic, target.at_ms)
        except Rejected as error:
            problem = str(error)
    consequences = result.consequences if result else []
    warnings = [*map(str, needing_consent(consequences))]
    if result and (missing := missing_so_far()):
        warnings.append(f"The numbers are incomplete, because {describe_missing(missing)}.")
    moves = result.moves if result else ()
    return ctx.show(
        "reset",
        400 if problem else 200,
        group=group,
        topic=topic,
        result=result,
        is_lite=any(move.queue_id == ALL_LITE_TOPICS for move in moves),
        page=ctx.slice([move for move in moves if not move.is_empty_level]),
        problem=problem,
        target=target,
        notes=harmless_effects(consequences),
        consent=consent_fields(consequences),
        warnings=warnings,
    )


async def reset(ctx: PageRequest) -> Response:
    group, topic, target = ctx.text("group"), ctx.text("topic"), _target(ctx)
    require_consent(ctx, await costs_of_reset(ctx.viewer.admin, group, topic, target.at_ms))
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


def _target(ctx: PageRequest) -> Target:
    to, at_ms = ctx.fields.get("to") or "time", 0
    if to not in ("time", "oldest", "end"):
        raise Rejected("“Continue from”: choose the oldest message, the end or a point in time.")
    if to == "time":
        at_ms = _time_ms(ctx.text("time", ""))
    if to == "end" or at_ms < 0:
        return Target(groups.END_OF_QUEUE_MS, "the end", (("to", "end"),))
    if at_ms <= MARKER_MAX:
        return Target(0, "the oldest message", (("to", "oldest"),))
    text = format_time(at_ms, zone=UTC)
    return Target(at_ms, text.replace("+00:00", " UTC"), (("to", "time"), ("time", text)))


def _time_ms(text: str) -> int:
    """Parse the field for a point in time. The console omits the date from today's times."""
    if not text:
        raise Rejected("“Point in time”: enter a time such as “2026-01-31 13:45” or “2h ago”.")
    now_ms = int(time.time() * 1000)
    if TIME_OF_DAY.match(text):
        text = f"{datetime.fromtimestamp(now_ms / 1000, UTC).date()} {text}"
    try:
        return parse_time_ms(text, now_ms=now_ms, zone=UTC)
    except ValueError as error:
        raise Rejected(f"“Point in time”: {error}.") from None
