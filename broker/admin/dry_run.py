"""Finds out whether changes of topics and groups would be accepted, without making them.

The commands are applied to a scratch copy of the entries that they name, so the rules that decide
are those of the replicated state. `dledger import` uses this before it changes anything.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.state.commands.topics_and_groups import PutGroup, PutTopic
from dledger_py.broker.state.groups import GROUPS_MAX
from dledger_py.broker.state.replies import Declined
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.topics import TOPICS_MAX
from dledger_py.remoting.router import Refused


def rehearse_topics(state: Tables, puts: Sequence[PutTopic], created_before: int) -> None:
    """`created_before` topics would be created before these. **Raises** InvalidParameter."""
    scratch = Tables()
    for put in puts:
        if (existing := state.topics.get(put.name)) is not None:
            scratch.topics.restore(existing)
        with naming("topic", put.name):
            _apply(scratch, put)
    created = sum(put.name not in state.topics for put in puts)
    _check_room("topics", len(state.topics), created and created + created_before, TOPICS_MAX)


def rehearse_groups(state: Tables, puts: Sequence[PutGroup], created_before: int) -> None:
    """`created_before` groups would be created before these. **Raises** InvalidParameter."""
    scratch = Tables()
    for put in puts:
        with naming("group", put.config.name):
            _apply(scratch, put)
    created = sum(put.config.name not in state.groups for put in puts)
    _check_room("groups", len(state.groups), created and created + created_before, GROUPS_MAX)


@contextmanager
def naming(noun: str, name: str) -> Iterator[None]:
    """Make a refusal say which entry of a list it is about."""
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


def _check_room(what: str, existing: int, created: int, limit: int) -> None:
    if created and existing + created > limit:
        raise InvalidParameter(
            f"{created} or more new {what} do not fit: {existing} of at most {limit} exist"
        )
