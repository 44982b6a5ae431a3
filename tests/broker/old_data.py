"""Writes the log that a broker group of an earlier release has left behind."""

from contextlib import contextmanager

import pytest

from dledger_py.broker.leadership.feature_levels import FeatureLevelUpgrader
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.commands.topics_and_groups import Initialise, PutTopic
from dledger_py.broker.state.groups import standard_groups
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.remoting.wire.message import encode_record
from tests.polling import wait_until


@contextmanager
def level_held():
    """Keep leaders from raising the feature level."""
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(FeatureLevelUpgrader, "_can_propose", lambda self: False)
        yield


async def write_old_data(group, level, bodies=()):
    """Leave a stopped group at this level, with these messages in queue 0 of `orders`."""
    with level_held():
        await group.start()
        contexts = [member.broker.context for member in group.members.values()]
        leader = await wait_until(lambda: next((c for c in contexts if c.ledger.view.ready), None))
        now_ms, host = leader.now_ms(), leader.store_host
        for command in (
            Initialise(stamped_ms=now_ms, topics=(), groups=standard_groups()),
            RaiseFeatureLevel(stamped_ms=now_ms, level=level),
            PutTopic(stamped_ms=now_ms, name="orders", read_queues=1, write_queues=1, perm=6),
        ):
            await leader.ledger.commit(encode_command(command))
        for body in bodies:
            record = encode_record(
                queue_id=0,
                flag=0,
                sys_flag=0,
                born_timestamp_ms=now_ms,
                born_host=host,
                store_timestamp_ms=now_ms,
                store_host=host,
                body=body,
                topic="orders",
            )
            await leader.ledger.commit(encode_put_messages(now_ms, [("orders", 0, 0, record)]))
        await wait_until(
            lambda: all(map(leader.ledger.members.directory_id_of, leader.other_members()))
        )
        index = leader.ledger.applied_index
        await wait_until(lambda: all(c.ledger.applied_index >= index for c in contexts))
        for name in group.names:
            await group.stop(name)
    assert {context.state.feature_level.number for context in contexts} == {level}
