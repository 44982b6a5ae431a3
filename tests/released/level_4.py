"""Stores and checks the data of feature levels 4 and 5, for `make_data` and `test_data`."""

from dledger_py.admin.groups import update as update_group
from dledger_py.admin.requests.requester import ask
from tests.released.ordered_pops import pop_one


async def store(mq, admin, leader):
    """Store priorities, lite topics, a keyed pop in flight and a committed transaction."""
    kind = "+message.type=PRIORITY"
    await admin.update_topic("KeptJobs", read_queues=3, write_queues=3, attributes=kind)
    for priority in (0, 2, 1):
        await mq.send("KeptJobs", b"p%d" % priority, priority=priority)
    await admin.update_topic("KeptSessions", attributes="+message.type=LITE")
    bound = {"attributes": {"+lite.bind.topic": "KeptSessions"}, "consume_message_orderly": True}
    await update_group(admin, "kept-gateway", bound)
    for number in range(6):
        await mq.send("KeptSessions", b"s%d" % number, lite_topic=("alice", "bob")[number % 2])
    await update_group(admin, "kept-keyed", {"attributes": {"+order.scope": "message_group"}})
    _, first_ack = await pop_one(admin, leader, "kept-keyed")
    await ask(admin, leader, first_ack)
    assert b"b1" == (await pop_one(admin, leader, "kept-keyed"))[0]
    async with mq.transaction("KeptCommitted", b"committed", queue=0):
        pass


async def check(mq, admin, leader):
    assert [b"p2", b"p1", b"p0"] == await first_bodies(mq.pop_consumer("kept-jobs", "KeptJobs"), 3)
    alice = mq.lite_consumer("kept-gateway", "KeptSessions", ["alice"])
    assert [b"s0", b"s2", b"s4"] == await first_bodies(alice, 3)
    # `a1` was acknowledged. `b1` is redelivered, and blocks only `b2`.
    popped = [(await pop_one(admin, leader, "kept-keyed"))[0] for _ in range(3)]
    assert ({b"a2", b"b1"}, None) == (set(popped[:2]), popped[2]), popped
    committed = (await mq.pull("KeptCommitted", 0, 0)).messages
    assert [b"committed"] == [message.body for message in committed]


async def first_bodies(consumer, count):
    bodies = []
    async with consumer as messages:
        while len(bodies) < count:
            message = await anext(messages)
            message.ack()
            bodies.append(message.body)
    return bodies
