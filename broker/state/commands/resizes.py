"""The command that pauses, resizes and reopens a topic. It requires feature level 8."""

from attrs import evolve, frozen

from dledger_py.broker.state.effects import TopicsChanged
from dledger_py.broker.state.feature_level import PEERS
from dledger_py.broker.state.replies import Done, Reason, decline
from dledger_py.broker.state.resizes import LIST_LENGTH_MAX, ResizeRow
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.topics import PERM_WRITE, settings_error
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class RecordResize:
    """Record a step of a resize together with its queue counts, unless another step came first.

    Repeating the latest step can only add read queues.
    """

    stamped_ms: int
    row: ResizeRow
    read_queues: int
    listed_queues: int

    def apply(self, tables: Tables, position: int) -> Applied:
        row, topic = self.row, tables.topics.get(self.row.topic)
        previous = tables.resizes.by_topic.get(row.topic)
        is_repeated = previous == row
        adds_read_queues = topic is not None and self.read_queues > topic.read_queues
        if (is_repeated and not adds_read_queues) or not tables.feature_level.has(PEERS):
            return Applied(Done(changed=False))
        if topic is None:
            return decline(Reason.UNKNOWN_TOPIC, f"topic {row.topic!r} does not exist")
        if previous and not is_repeated and previous.version >= row.version:
            detail = f"another command has changed the resize of {row.topic!r}"
            return decline(Reason.OUTDATED, detail)
        topic = evolve(topic, read_queues=self.read_queues)
        if not is_repeated and topic.listed_queues != self.listed_queues:
            topic = evolve(topic, write_queues=self.listed_queues, perm=topic.perm | PERM_WRITE)
        error = settings_error(topic)
        if max(len(row.before), len(row.after)) > LIST_LENGTH_MAX:
            error = f"the queue list of a resize can have at most {LIST_LENGTH_MAX} characters"
        if error:
            return decline(Reason.INVALID_SETTING, error)
        tables.resizes.put(row)
        changed = tables.topics.put((topic,), self.stamped_ms)
        return Applied(Done(changed=True), [TopicsChanged(changed)] if changed else [])
