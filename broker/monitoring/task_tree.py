"""The supervision tree of a member, as operators see it."""

from attrs import evolve

from dledger_py.actors import TreeNode
from dledger_py.broker.context import BrokerContext


def tree_with_process(broker: BrokerContext) -> TreeNode:
    """Return the member's tree, with the branches of its process, such as the gRPC proxy."""
    own = broker.tree()
    supervisors = broker.environment.process_supervisors
    shared = [branch for supervisor in supervisors for branch in supervisor.tree().children]
    return evolve(own, children=(*own.children, *shared))
