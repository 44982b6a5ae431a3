"""Commands for groups whose consumers have different tags. They require feature level 8."""

from attrs import frozen

from dledger_py.broker.state.feature_level import GROUP_TAGS
from dledger_py.broker.state.group_tags import TagRow
from dledger_py.broker.state.replies import Done
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class RecordTags:
    """Set until when tags are in force. A new tag is ignored if the table has no room."""

    stamped_ms: int
    rows: tuple[TagRow, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        if not tables.feature_level.has(GROUP_TAGS):
            return Applied(Done(changed=False))
        for row in self.rows:
            if tables.group_tags.has_room(row):
                tables.group_tags.put(row)
        return Applied(Done(changed=True))
