"""Reports the state of a member's archive as metrics and events."""

from collections import Counter
from operator import itemgetter

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.monitoring.events import Events
from dledger_py.broker.state import names
from dledger_py.broker.state.archive import WARNING_SHARE
from dledger_py.monitoring.disk_space import RECOVERY_SHARE
from dledger_py.monitoring.samples import Samples


def table_warning(broker: BrokerContext) -> str:
    """Name what fills the archive's table. The text is empty if the table has enough room."""
    share, holders = broker.state.archive.used_share, broker.disk.describe_holders()
    if share < WARNING_SHARE or not holders:
        return ""
    return (
        f"{broker.config.broker_name} uses {share:.0%} of its archive table, and will refuse sends "
        f"if it keeps growing{holders}; consume or purge backlogs, or discard dead letters"
    )


@define(eq=False)
class ArchiveMonitor:
    """Reports one event for each change in the archive's health."""

    broker: BrokerContext
    events: Events
    _is_failing: bool = field(default=False, init=False)
    _is_delayed: bool = field(default=False, init=False)
    _is_damaged: bool = field(default=False, init=False)
    _is_filling: bool = field(default=False, init=False)

    def check(self) -> None:
        health = self.broker.archive.health
        node = self.broker.config.node
        report = self.events.report
        if not self.broker.leadership.leads:
            health.trimming_delay = None
            self.broker.disk.holdings, health.lacks_room = None, False
        failure, delay = health.failure(), health.trimming_delay
        if failure is not None and not self._is_failing:
            report("archive.store_failed", node, f"the archive of {node} is failing: {failure}")
        elif failure is None and self._is_failing:
            report("archive.store_recovered", node, f"the archive of {node} has stopped failing")
        if delay is not None and not self._is_delayed:
            report("archive.trimming_delayed", node, f"{node} cannot trim the log: {delay}")
        elif delay is None and self._is_delayed:
            report("archive.trimming_resumed", node, f"{node} has stopped waiting to trim the log")
        self._is_failing, self._is_delayed = failure is not None, delay is not None
        while health.unreported_damage:
            self._is_damaged = True
            report("archive.damage_found", node, health.unreported_damage.popleft())
        if self._is_damaged and not health.damaged_chunks:
            self._is_damaged = False
            report("archive.repaired", node, f"{node} has no damaged chunks left")
        self._check_table()
        self._check_room()

    def _check_room(self) -> None:
        broker, health, node = self.broker, self.broker.archive.health, self.broker.config.node
        if not broker.leadership.leads:
            return
        places = {f"the disk of {name}": share for name, share in broker.disk.used_shares().items()}
        places["the archive table"] = (
            broker.state.archive.used_share if table_warning(broker) else 0
        )
        place, share = max(places.items(), key=itemgetter(1))
        if share >= WARNING_SHARE and broker.disk.holdings and not health.lacks_room:
            health.lacks_room = True
            text = (
                f"{place} is {share:.0%} full{broker.disk.describe_holders()}; see dledger health"
            )
            self.events.report("retention.room_running_out", node, text)
        elif not broker.disk.holdings and health.lacks_room:
            health.lacks_room = False
            self.events.report("retention.room_recovered", node, "all members have enough room")

    def _check_table(self) -> None:
        node, share = self.broker.config.node, self.broker.state.archive.used_share
        text = f"the archive table is {share:.0%} full"
        if not self.broker.leadership.leads:
            self._is_filling = False
        elif share >= WARNING_SHARE and not self._is_filling:
            self._is_filling = True
            self.events.report("archive.table_filling", node, f"{text}; trimming stops at 100%")
        elif share < RECOVERY_SHARE and self._is_filling:
            self._is_filling = False
            self.events.report("archive.table_recovered", node, text)

    def collect(self, out: Samples) -> None:
        health, gauge, counter = self.broker.archive.health, out.gauge, out.counter
        chunks = self.broker.state.archive.chunks.values()
        for location, in_bucket in (("local", False), ("bucket", True)):
            sizes = [chunk.size_bytes for chunk in chunks if chunk.in_bucket == in_bucket]
            gauge("dledger_archive_chunks", "The number of chunks.", len(sizes), location=location)
            gauge("dledger_archive_bytes", "The size of the chunks.", sum(sizes), location=location)
        gauge(
            "dledger_archive_table_used_ratio",
            "The share of the archive table's rows that are in use. Trimming stops at 1.",
            self.broker.state.archive.used_share,
        )
        gauge(
            "dledger_archive_missing_chunks",
            "Chunks or indexes of which this member has no intact copy.",
            len(health.missing),
        )
        gauge(
            "dledger_archive_damaged_chunks",
            "Damaged files, and damaged or missing objects, that have not been repaired.",
            health.damaged_chunks,
        )
        gauge(
            "dledger_archive_failing",
            "1 if the bucket, the disk or the copying of chunks is failing.",
            health.failure() is not None,
        )
        gauge(
            "dledger_archive_trimming_delayed",
            "1 if the log cannot be trimmed until its messages have been archived.",
            health.trimming_delay is not None,
        )
        holdings, at_risk = self.broker.disk.holdings, Counter[tuple[str, str]]()
        for holder in holdings.holders if holdings and health.lacks_room else ():
            group = next(iter(holder.groups), "")
            if holder.kind == "dead letters":
                group = holder.topic.removeprefix(names.DEAD_LETTER_PREFIX)
            if holder.kind != "rule":
                at_risk[holder.topic, group] += holder.size_bytes
        for (topic, group), size_bytes in at_risk.items():
            gauge(
                "dledger_unfinished_at_risk_bytes",
                "The largest backlogs, while the room for them is running out.",
                size_bytes,
                topic=topic,
                consumer_group=group,
            )
        counter("dledger_archive_failures_total", "Operations that failed.", health.failures)
        counter(
            "dledger_archive_copied_files_total",
            "Chunks and indexes that this member has fetched.",
            health.copied_files,
        )
