"""Tests of the commands that list and resend a consumer group's dead letters."""

import json

from dledger_py.client.sync import connect


def test_dead_letters_are_listed_and_resent(rocketmq, dledger):
    group = ("-n", rocketmq.address, "-g", "returns")
    dledger("admin", "updateSubGroup", *group)
    assert (
        "consumer group returns has no dead letters\n"
        == dledger("admin", "deadLetters", *group).out
    )
    bodies = [b"order %d" % number for number in range(3)]
    rocketmq.create_topic("Returns")
    with connect(rocketmq.address, timeout_s=30) as mq, mq.consumer("returns", "Returns") as queue:
        for number, body in enumerate(bodies):
            mq.send("Returns", body, tag="paid", keys=[f"o-{number}"], group="one queue")
            queue.receive(30).reject()
            rocketmq.assert_dead_letter("returns", body)
        listed = json.loads(dledger("admin", "deadLetters", "--json", *group).out)
        offset = mq.min_offset("%DLQ%returns", 0) + 1
        output = dledger("admin", "resendDeadLetters", *group, "-o", str(offset)).out
        again = queue.receive(30)

    assert [("Returns", body.decode(), 1) for body in bodies] == [
        (letter["topic"], letter["body"], letter["reconsumeTimes"]) for letter in listed
    ]
    assert f"offset {offset} sent to %RETRY%returns as " in output
    assert (b"order 1", "Returns", 0) == (again.body, again.topic, again.reconsume_times)
    assert ("paid", ("o-1",)) == (again.tag, again.keys)
    assert bodies == [letter.body for letter in rocketmq.dead_letters("returns")]
