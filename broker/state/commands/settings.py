"""The commands that change the broker group's settings (see `state.recorded_settings`)."""

from collections.abc import Mapping

from attrs import frozen

from dledger_py.broker.state.effects import SettingsChanged
from dledger_py.broker.state.feature_level import SETTINGS
from dledger_py.broker.state.recorded_settings import (
    MEMBERS_MAX,
    SETTINGS_MAX,
    Change,
    MemberFiles,
    Values,
)
from dledger_py.broker.state.replies import Done, Reason, decline
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class ChangeSettings:
    """Change settings on every member."""

    stamped_ms: int
    changes: tuple[Change, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        recorded = tables.settings
        return _replace(tables, recorded.changes | dict(self.changes), recorded.members)


@frozen(kw_only=True)
class RecordMemberFiles:
    """Replace the record of the members' files, and carry over changes from those files."""

    stamped_ms: int
    members: tuple[MemberFiles, ...]
    carried_over: Values
    """Each of these applies only if the log has no change to its setting."""

    def apply(self, tables: Tables, position: int) -> Applied:
        members = {member.node: member for member in self.members}
        return _replace(tables, {**dict(self.carried_over), **tables.settings.changes}, members)


def _replace(
    tables: Tables, changes: Mapping[str, int | None], members: Mapping[str, MemberFiles]
) -> Applied:
    if not tables.feature_level.has(SETTINGS):
        return decline(Reason.FORBIDDEN, f"settings in the log need feature level {SETTINGS}")
    if len(changes) > SETTINGS_MAX or len(members) > MEMBERS_MAX:
        detail = f"the log records at most {SETTINGS_MAX} settings and {MEMBERS_MAX} members"
        return decline(Reason.TABLE_FULL, detail)
    recorded = tables.settings
    if (changes, members) == (recorded.changes, recorded.members):
        return Applied(Done(changed=False))
    recorded.changes, recorded.members = dict(changes), dict(members)
    return Applied(Done(changed=True), [SettingsChanged()])
