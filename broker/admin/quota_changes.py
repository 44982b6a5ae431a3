"""Requires the permission of the quota commands for every request that changes a quota.

The quota of a topic or a consumer group is stored in its attributes. An update can therefore change
it, and a deletion removes it.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from dledger_py.access.guard import AccessDenied
from dledger_py.access.permissions import UPDATE
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.attributes import QUOTA_ATTRIBUTES
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.topics_and_groups import (
    DeleteGroup,
    DeleteTopic,
    PutGroup,
    PutTopic,
)
from dledger_py.broker.state.commands.versions import unconditional
from dledger_py.broker.state.tables import Tables
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response


def propose_authorised(
    broker: BrokerContext, commands: Sequence[Command], context: RequestContext
) -> Response[Any] | DeferredResponse[Any]:
    """Call `authorise`, and then propose the commands like `Proposer.propose_and_respond`."""
    subjects = authorise(broker, commands, context)
    response = broker.proposer.propose_and_respond(commands, context)
    if subjects and isinstance(response, DeferredResponse):
        broker.quotas.changes.append((subjects, response))
    return response


def authorise(
    broker: BrokerContext, commands: Sequence[Command], context: RequestContext
) -> set[str]:
    """Return the topics and groups whose quotas the commands may change, as in `topic 'Orders'`.

    A command is based on the applied state, so it would undo a change that is still in flight.
    It counts as a change too in that case.

    **Raises** Refused if there are any, and the user may not update the cluster.
    """
    changes = broker.quotas.changes
    changes[:] = [change for change in changes if not change[1].completed]
    subjects = {
        subject
        for subject, is_changed in _subjects(broker.state, commands)
        if is_changed or any(subject in changing for changing, _response in changes)
    }
    if subjects:
        try:
            broker.guard.require(context, (f"Cluster:{broker.config.cluster_name}", UPDATE))
        except AccessDenied as error:
            remark = f"{error.remark}, so it cannot change or remove the quota of {min(subjects)}"
            raise Refused(remark, code=error.code) from error
    return subjects


def _subjects(state: Tables, commands: Sequence[Command]) -> Iterator[tuple[str, bool]]:
    """Yield the topic or group of each command, and whether the command changes its quota."""
    new: dict[str, str | None]
    for command in map(unconditional, commands):
        if isinstance(command, PutTopic | DeleteTopic):
            topic = state.topics.get(command.name)
            subject, old = f"topic {command.name!r}", dict(topic.attributes if topic else ())
            new = {**old, **dict(command.attribute_changes)} if type(command) is PutTopic else {}
        elif isinstance(command, PutGroup | DeleteGroup):
            name = command.config.name if isinstance(command, PutGroup) else command.name
            group = state.groups.get(name)
            subject, old = f"consumer group {name!r}", dict(group.attributes if group else ())
            new = dict(command.config.attributes) if isinstance(command, PutGroup) else {}
        else:
            continue
        yield subject, any(old.get(key) != new.get(key) for key in QUOTA_ATTRIBUTES)
