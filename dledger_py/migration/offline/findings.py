"""Describes what the survey found that the operator should know before starting the group."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from dledger_py.migration.errors import MigrationRefused
from dledger_py.migration.metadata.notes import list_names
from dledger_py.migration.offline.consume_queues import ConsumeQueueEnds
from dledger_py.migration.offline.plan import Plan
from dledger_py.migration.offline.survey import Survey

HOUR_MS: Final = 3_600_000


def losses(plan: Plan, ends: ConsumeQueueEnds) -> Iterator[str]:
    """Yield a sentence for each way in which the new group would lack acknowledged messages.

    Reading the log has already refused damage and oversized messages, unless they were accepted.
    """
    survey = plan.selection.survey
    end = survey.reader.end
    if survey.damage is None and end.path is not None and ends.last_position >= end.position:
        yield (
            f"Messages are missing after {end.path}, byte {end.offset}: the commit log ends at "
            f"position {end.position} ({end.torn_reason or 'no data'}), but the consume queues "
            f"refer to a message at position {ends.last_position}. Restore any missing file, or "
            "import another member."
        )
    rejected = plan.metadata.rejected_topics & plan.selection.undefined_messages.keys()
    if rejected:
        yield (
            "These topics have messages, but are left out because of an invalid name or the limit "
            f"on topics: {list_names(rejected)}."
        )
    if (survey.store.directory / "config" / "tieredStoreMetadata.json").exists():
        yield "Messages that exist only in tiered storage are left out."


def log_notes(survey: Survey, ends: ConsumeQueueEnds) -> Iterator[str]:
    """Yield notes about the start and the end of the log.

    **Raises** MigrationRefused if the consume queues prove that the whole log is missing.
    """
    store, end, start = survey.store, survey.reader.end, survey.reader.start_position
    place = f"{end.path}, byte {end.offset}"
    if not store.files and ends.last_position >= 0:
        raise MigrationRefused(
            f"{store.directory} has consume queues but no commit log; specify the directory of "
            "storePathCommitLog or storePathDLedgerCommitLog with --commit-log"
        )
    if store.files and start is not None and start > store.files[0].start:
        yield (
            f"The first {start - store.files[0].start} bytes of {store.files[0].path} are empty, "
            "as on a DLedger member that was refilled. Other members may have older messages."
        )
    if survey.damage is not None:
        yield f"The log is damaged at {place}. All messages after that position are left out."
    elif end.torn_reason is not None and ends.last_position < end.position:
        yield (
            f"The log ends with an incomplete record at {place} ({end.torn_reason}), which is left "
            "out. This is normal after a broker was killed."
        )


def message_notes(plan: Plan) -> Iterator[str]:
    """Yield a note for each kind of message that is left out or changed."""
    selection, survey = plan.selection, plan.selection.survey
    undefined = selection.undefined_messages
    internal = Counter({t: n for t, n in undefined.items() if plan.metadata.is_internal(t)})
    for counts, what in (
        (undefined - internal, "are left out, because their topic was deleted or is invalid"),
        (internal, "are left out, because their topic is internal to Apache's broker"),
        (selection.deleted_messages, "are left out, because they predate their re-created topic"),
        (survey.oversized_messages, "are left out, because they are too large to be delivered"),
        (survey.light_queue_messages, "are imported, but not into their light message queues"),
    ):
        if counts:
            topics = list_names([f"{topic} ({count})" for topic, count in counts.items()])
            yield f"These topics have messages that {what}: {topics}."
    histories = selection.histories
    if queues := [f"{t}/{q}" for t, q in histories if selection.is_renumbered((t, q))]:
        yield (
            "The offsets in these queues skip or repeat, so their messages are numbered "
            f"consecutively and the consumer offsets are adjusted: {list_names(queues)}."
        )
    if queues := [f"{t}/{q}" for t, q in histories if q >= plan.topics[t].read_queues]:
        yield (
            "These queues have messages but are beyond their topic's read queue count, so they are "
            f"not consumed until you raise it: {list_names(queues)}."
        )


def offset_notes(plan: Plan) -> Iterator[str]:
    """Yield a note if consumer offsets had to be changed."""
    moves = [
        f"{group} in {topic}/{queue_id} from {offset} to {plan.offsets[group, topic, queue_id]}"
        for (group, topic, queue_id), offset in plan.moved_offsets.items()
    ]
    if moves:
        yield f"These consumer offsets are moved into their queue's range: {list_names(moves)}."


def setting_notes(plan: Plan, *, retention_hours: int, max_message_bytes: int) -> Iterator[str]:
    """Yield a note for each setting of the new brokers that does not suit the messages."""
    survey = plan.selection.survey
    age_hours = (plan.now_ms - (survey.oldest_ms or plan.now_ms)) // HOUR_MS
    if 0 < retention_hours <= age_hours + 1:
        yield (
            f"The oldest message is {age_hours} hours old. With retention_hours = "
            f"{retention_hours}, older messages that have been consumed are deleted as soon as the "
            "group starts. Raise the setting to keep them for a replay. It does not apply to "
            "topics with their own retention rule."
        )
    if survey.largest_body_bytes > max_message_bytes:
        yield (
            f"The largest message has {survey.largest_body_bytes} bytes, which exceeds the default "
            f"max_message_bytes of {max_message_bytes}. It can be consumed, but sending or "
            "retrying such a message requires a higher limit."
        )
