"""The supervision tree of a member, as operators see it."""

from attrs import evolve

from dledger_py.actors import TreeNode
from dledger_py.broker.context import BrokerContext


def tree_with_process(broker: BrokerContext) -> TreeNode:
    """Return the member's tree, with the branches of its process, such as the gRPC proxy.

    A crash of the core replaces the whole tree, so the process counts those crashes, and they are
    shown as the restarts of a task named `core`.
    """
    own, crashes = broker.tree(), broker.environment.core_crashes
    core = evolve(
        own,
        name="core",
        incarnations=crashes.count + 1,
        last_error=crashes.last_error,
        is_failing=crashes.series.is_failing,
        children=(),
    )
    supervisors = broker.environment.process_supervisors
    shared = [branch for supervisor in supervisors for branch in supervisor.tree().children]
    return evolve(own, children=(core, *own.children, *shared))
