"""Validates changes to topics and consumer groups without applying them.

The state machine itself does the validation, by applying the commands to a scratch copy of the
affected topics and groups. `dledger import` runs this check before it changes anything.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from attrs import evolve

from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.state.commands.topics_and_groups import PutGroup, PutTopic
from dledger_py.broker.state.groups import GROUPS_MAX
from dledger_py.broker.state.replies import Declined
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.topics import TOPICS_MAX
from dledger_py.remoting.router import Refused


def dry_run_topics(state: Tables, puts: Sequence[PutTopic], pending_creations: int) -> None:
    """Check that the topics could be stored.

    `pending_creations` is the number of other topics that the caller will create first.

    **Raises** InvalidParameter if a topic is invalid or the limit on topics would be exceeded.
    """
    scratch = Tables(feature_level=evolve(state.feature_level))
    for put in puts:
        if (existing := state.topics.get(put.name)) is not None:
            scratch.topics.restore(existing)
        with errors_prefixed_with("topic", put.name):
            _apply(scratch, put)
    new_names = [put.name for put in puts if put.name not in state.topics]
    if pending_creations or state.team_without_room(topics=new_names):
        _check_limit("topics", len(state.topics), len(new_names), pending_creations, TOPICS_MAX)


def dry_run_groups(state: Tables, puts: Sequence[PutGroup], pending_creations: int) -> None:
    """Check that the consumer groups could be stored.

    `pending_creations` is the number of other groups that the caller will create first.

    **Raises** InvalidParameter if a group is invalid or the limit on groups would be exceeded.
    """
    scratch = Tables(feature_level=evolve(state.feature_level))
    for put in puts:
        with errors_prefixed_with("group", put.config.name):
            _apply(scratch, put)
    new_names = [put.config.name for put in puts if put.config.name not in state.groups]
    if pending_creations or state.team_without_room(groups=new_names):
        _check_limit("groups", len(state.groups), len(new_names), pending_creations, GROUPS_MAX)


@contextmanager
def errors_prefixed_with(noun: str, name: str) -> Iterator[None]:
    """Add the topic or group name to the message of any `Refused` error raised in the block."""
    try:
        yield
    except Refused as refusal:
        if repr(name) not in refusal.remark and f"[{name}]" not in refusal.remark:
            refusal.remark = f"{noun} {name!r:.300}: {refusal.remark}"
        raise


def _apply(scratch: Tables, command: PutTopic | PutGroup) -> None:
    reply = command.apply(scratch, 0).reply
    if isinstance(reply, Declined):
        raise InvalidParameter(reply.detail)


def _check_limit(kind: str, existing: int, count: int, pending: int, limit: int) -> None:
    if count and existing + count + pending > limit:
        raise InvalidParameter(
            f"creating at least {count + pending} new {kind} would exceed the limit of {limit} "
            f"({existing} already exist)"
        )
