"""The command that keeps a late administrative request from undoing a later one.

The version of a subject is the time of its latest change (see `change_times`), or 0 if it has none.
A change counts even if it sets the same value.

See also: `remoting.commands.versions` describes the protocol.
"""

from attrs import frozen

from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.replies import Reason, decline
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied
from dledger_py.remoting.commands.versions import conflict_remark

Subject = tuple[str, str]
"""The kind and the name under which `change_times` records the changes of something."""


@frozen(kw_only=True)
class IfUnchanged:
    """Apply a command only if its subject still has this version. It requires feature level 9."""

    subject: Subject
    version: int
    command: Command

    @property
    def stamped_ms(self) -> int:
        return self.command.stamped_ms

    def apply(self, tables: Tables, position: int) -> Applied:
        if conflict := version_conflict(tables, self.subject, self.version):
            return decline(Reason.OUTDATED, conflict)
        return self.command.apply(tables, position)


def unconditional(command: Command) -> Command:
    """Return a command without its condition, if it has one."""
    return command.command if isinstance(command, IfUnchanged) else command


def version_conflict(tables: Tables, subject: Subject, version: int) -> str | None:
    """Return the reason for refusing a request with this version, or None if it is current."""
    kind, name = subject
    current = tables.change_times.get(kind, name) or 0
    if version == current:
        return None
    return conflict_remark(f"the {kind} {name!r}" if name else f"the {kind}", current)
