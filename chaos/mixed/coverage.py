"""Checks that a run really exercised what the scenario claims, and reports what it did."""

from collections.abc import Collection, Mapping, Sequence

from attrs import evolve, frozen

from chaos.checkers.history import Found, History
from chaos.mixed.schedule import PAIRS, Span, overlaps, pair_name
from chaos.mixed.situations import Situation
from chaos.server_logs import Entry
from dledger_py import __version__
from dledger_py.broker.state.feature_level import HIGHEST


@frozen(kw_only=True)
class Coverage:
    """What the servers, the bucket's proxy and the nemesis observed."""

    first_version: str
    """The release on which the cluster started."""
    situations: Collection[Situation]
    evidence: Mapping[Situation, str]
    """What shows that a situation has occurred."""
    log: Sequence[tuple[str, Entry]]
    """The entries of the servers' logs, with the name of each server."""
    levels: Mapping[str, int]
    """Each member's feature level at the end."""
    spans: Sequence[Span]
    uploads: int
    downloads: int
    """The number of reads of objects while faults were being injected."""
    failed_requests: int
    archived: Mapping[str, int]
    """How many messages each topic had in the archive when its stopped groups continued."""

    def findings(self) -> list[str]:
        """Return a finding for everything that a run must do, but that this run did not do."""
        counts = overlaps(self.spans)
        requirements = {
            "the log was never trimmed": self._count("retention.trimmed"),
            "nothing was written to the bucket": self.uploads,
            "nothing was read from the bucket during the faults": self.downloads,
            "no request met a fault of the bucket": self.failed_requests,
            "no member noticed a wrong clock": self._count("clock.went_wrong"),
        }
        for topic, messages in self.archived.items():
            requirements[f"the stopped consumers of {topic} had no archived messages"] = messages
        for server, versions in self._versions().items():
            text = f"{server} ran {', then '.join(versions)} instead of being upgraded"
            requirements[text] = versions == [self.first_version, __version__]
        for node, level in self.levels.items():
            requirements[f"{node} ended at feature level {level}, not {HIGHEST}"] = level == HIGHEST
        for situation in self.situations:
            requirements[f"the situation {situation} did not occur"] = situation in self.evidence
        for pair in PAIRS:
            requirements[f"the faults {pair_name(pair)} never overlapped"] = counts[pair]
        return [f"idle: {text}" for text, is_met in requirements.items() if not is_met]

    def figures(self) -> list[str]:
        """Return summary lines for the report."""
        counts = overlaps(self.spans)
        archived = ", ".join(f"{topic} {count}" for topic, count in self.archived.items())
        return [
            "overlaps: " + ", ".join(f"{pair_name(pair)} {counts[pair]}" for pair in PAIRS),
            f"log: trimmed {self._count('retention.trimmed')} times; feature level "
            f"{min(self.levels.values())} at the end",
            f"bucket: {self.uploads} uploads, {self.downloads} reads during the faults, "
            f"{self.failed_requests} requests met a fault",
            f"archived when the stopped groups continued: {archived}",
            *(f"{situation}: {evidence}" for situation, evidence in self.evidence.items()),
        ]

    def _count(self, event: str) -> int:
        return sum(entry["event"] == event for _server, entry in self.log)

    def _versions(self) -> dict[str, list[str]]:
        """Return the releases that each server ran, in order."""
        versions: dict[str, list[str]] = {server: [] for server, _entry in self.log}
        for server, entry in self.log:
            if entry["event"] == "process.started" and versions[server][-1:] != [entry["version"]]:
                versions[server].append(entry["version"])
        return versions


def with_trimmed_reads_as_final(history: History, topics: Collection[str]) -> History:
    """Let the reads during the run stand in for the final reads of messages that were trimmed.

    These topics cannot have a rule, so each queue may have lost its beginning. The checkers still
    require that every offset was read, and that the rest of each queue is unchanged.
    """
    first_offsets: dict[tuple[str, str, int], int] = {}
    for found in history.of(Found):
        if found.at_end:
            first_offsets.setdefault((found.topic, found.broker, found.queue_id), found.offset)
    final = [
        evolve(found, at_end=True)
        for found in history.of(Found)
        if found.topic in topics
        and found.offset
        < first_offsets.get((found.topic, found.broker, found.queue_id), found.offset + 1)
    ]
    return History((*history.events, *final))
