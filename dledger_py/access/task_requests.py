"""Reports the supervision tree of a broker or a name server.

Invariant: On a server that has a cluster key, only super users see the text of an exception,
because it can contain a secret or a part of a message. Other users see its type.
"""

from collections.abc import Callable

from attrs import frozen

from dledger_py.access.guard import Guard
from dledger_py.actors import TreeNode
from dledger_py.monitoring.task_reports import list_tasks
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.tasks import GetTaskTree, TaskList
from dledger_py.remoting.router import RequestContext, Response, handles


@frozen
class TaskTreeHandler:
    """Handles code 59260."""

    tree: Callable[[], TreeNode]
    guard: Guard

    @handles(GetTaskTree)
    def get_tree(self, request: GetTaskTree, context: RequestContext) -> Response[None]:
        return Response(body=encode_body(self.tasks_for(context)))

    def tasks_for(self, context: RequestContext) -> TaskList:
        """Return the tasks as the sender of this request may see them."""
        guard = self.guard
        is_trusted = guard.keys is None or (
            guard.enforces and guard.restricted_requester(context) is None
        )
        return list_tasks(self.tree(), with_error_texts=is_trusted)
