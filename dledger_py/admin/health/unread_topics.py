"""Names the topics that have messages but no reader. This module does no I/O.

Every finding is a note, because nothing is lost, and a rollout must be able to continue.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence

from dledger_py.admin.records import MemberState
from dledger_py.admin.requests.membership import by_group, leader_among
from dledger_py.monitoring.health import Finding, Severity
from dledger_py.monitoring.unread_topics import UnreadTopicsReport


def unread_topic_findings(members: Sequence[MemberState]) -> list[Finding]:
    """Combine the reports of the leaders into one note for each topic, largest first."""
    leaders = filter(None, map(leader_among, by_group(members).values()))
    reports = [UnreadTopicsReport.of_runtime(leader.runtime) for leader in leaders]
    counts = Counter[str]()
    similar = defaultdict[str, set[str]](set)
    for report in reports:
        for unread in report.topics:
            counts[unread.topic] += unread.messages
            similar[unread.topic].update(unread.similar)
    texts = [_describe(topic, count, similar[topic]) for topic, count in counts.most_common()]
    if any(report.has_more for report in reports):
        texts.append("further topics have no reader, and are named once these are resolved")
    return [Finding(severity=Severity.NOTE, about="topic", text=text) for text in texts]


def _describe(topic: str, count: int, similar: set[str]) -> str:
    messages = "1 message" if count == 1 else f"{count:,} messages"
    hint = f" (consumers subscribe to {' and '.join(sorted(similar))})" if similar else ""
    return (
        f"topic {topic} has no reader{hint}, so it keeps {messages}; start its consumer, or run "
        f"`dledger admin updateTopic -t {topic} --retention 3d` or "
        f"`dledger admin deleteTopic -t {topic}`"
    )
