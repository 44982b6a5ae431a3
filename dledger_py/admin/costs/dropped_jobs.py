"""Finds the consequences of a purge, and of discarding dead letters, from their dry runs."""

from dledger_py.admin.costs.check import Cost
from dledger_py.admin.job_actions import Discard, Purge
from dledger_py.admin.requests.missing_groups import missing_so_far


def of_purge(preview: Purge) -> list[Cost]:
    """Return a sentence about the messages, or nothing if there are certainly none."""
    if preview.total == 0 and preview.is_count_complete and not missing_so_far():
        return []
    return [Cost(f"This would drop {describe_purge(preview)}.")]


def of_discard(preview: Discard, group: str) -> list[Cost]:
    """Return a sentence about the dead letters, or nothing if there are none."""
    if not preview.dead + preview.resent:
        return []
    return [Cost(f"This would discard {describe_discard(preview, group)}.")]


def describe_purge(purge: Purge) -> str:
    """Describe the messages that a purge drops."""
    text = f"the unfinished messages of consumer group {purge.group} in topic {purge.topic}"
    if (counts := purge.counts) is not None:
        text += (
            f" ({counts.ready:,} ready, {counts.in_flight:,} in flight, {counts.retrying:,} "
            f"retrying, {counts.blocked:,} blocked{'' if purge.is_count_complete else ', or more'})"
        )
    if purge.includes_scheduled:
        number = "" if counts is None else f" ({counts.scheduled:,})"
        text += f", and the topic's scheduled messages{number} for every consumer group"
    return text


def describe_discard(discard: Discard, group: str) -> str:
    """Describe the dead letters that a call discards."""
    count = discard.dead + discard.resent
    resent = f", of which {discard.resent:,} had been resent" if discard.resent else ""
    return f"{count:,} dead letter{'s' * (count != 1)} of consumer group {group}{resent}"
