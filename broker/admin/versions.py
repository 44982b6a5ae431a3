"""Makes an administrative request depend on the version that it carries.

See also: `state.commands.versions` checks the version when the request is applied.
"""

from collections.abc import Sequence

from attrs import evolve

from dledger_py.broker.errors import IllegalOperation
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.topics_and_groups import PutGroup, PutTopic
from dledger_py.broker.state.commands.versions import IfUnchanged, Subject, version_conflict
from dledger_py.broker.state.tables import Tables


def if_unchanged(
    state: Tables, subject: Subject, version: int | None, commands: Sequence[Command]
) -> Sequence[Command]:
    """Return the commands of a request, each with the request's version if it has one.

    Only the last command may change the subject's version, or the rest would be declined.

    **Raises** IllegalOperation if the version is already outdated, which saves the log entries.
    """
    if version is None:
        return commands
    if conflict := version_conflict(state, subject, version):
        raise IllegalOperation(conflict)
    return [IfUnchanged(subject=subject, version=version, command=command) for command in commands]


def put_if_unchanged(
    state: Tables, subject: Subject, version: int | None, put: PutTopic | PutGroup, base: str | None
) -> Sequence[Command]:
    """Like `if_unchanged`, for a command that stores settings.

    If the request has a `base`, the command was derived from the applied settings and would undo a
    change that is in flight. It then depends on the current version, even if the request has none.
    """
    if version is None and base is not None:
        version = state.change_times.get(*subject) or 0
    if put.stamped_ms == version:  # Two changes within a millisecond need different versions.
        put = evolve(put, stamped_ms=put.stamped_ms + 1)
    return if_unchanged(state, subject, version, [put])
