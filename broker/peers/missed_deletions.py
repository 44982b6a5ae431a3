"""Refuses to re-create a topic while another broker group of the cluster still has the deleted one.

That group's old messages would become part of the new topic, and nothing could tell them apart.

Invariant: The refusal follows from the log, which has the deletion and the peers' topics. Only the
evidence that lifts it is kept in memory, so a leader that lacks the evidence refuses.
"""

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import IllegalOperation
from dledger_py.broker.state.change_times import TOPIC
from dledger_py.remoting.commands.peers import TopicReport


@define(eq=False)
class MissedDeletions:
    """Compares this group's deletions of topics with the changes that its peers report."""

    broker: BrokerContext
    _superseded: dict[str, int] = field(factory=dict, init=False)
    """The time of each topic's deletion, if a peer has created or updated the topic since."""

    def record(self, cluster: str, report: TopicReport, clock_offset_ms: int) -> None:
        """Note which deletions a peer's report supersedes."""
        if cluster != self.broker.config.cluster_name:
            return
        self._superseded = {
            name: deleted_ms
            for name, deleted_ms in self._superseded.items()
            if deleted_ms == self._deleted_ms(name)
        }
        for name, topic in report.topics.items():
            deleted_ms = self._deleted_ms(name)
            if deleted_ms and topic.changed_ms and topic.changed_ms + clock_offset_ms >= deleted_ms:
                self._superseded[name] = deleted_ms

    def check_creation(self, topic: str) -> None:
        """**Raises** IllegalOperation if a peer has missed the deletion of this topic."""
        peers, config = self.broker.state.peers, self.broker.config
        if self._deleted_ms(topic) in (None, self._superseded.get(topic)):
            return
        for name in sorted(peers.hosts(topic)):
            if peers.by_name[name].cluster == config.cluster_name:
                raise IllegalOperation(
                    f"topic {topic!r} was deleted in {config.broker_name}, but {name} still has "
                    f"it, so its old messages would return; when {name} is available, repeat "
                    "deleteTopic, or run updateTopic -b for that group to keep them; if it will "
                    "not return, run removeBrokerGroup"
                )

    def _deleted_ms(self, topic: str) -> int | None:
        state = self.broker.state
        return None if topic in state.topics else state.change_times.get(TOPIC, topic)
