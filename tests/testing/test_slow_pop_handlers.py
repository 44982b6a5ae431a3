"""Tests the loop in docs/guide/features/pop.md with a slow handler, in virtual time."""

import pytest

from dledger_py.client import sync


@pytest.mark.parametrize("ordered", [False, True])
def test_a_slow_handler_gets_each_message_once(rocketmq, ordered) -> None:
    handled = []
    with sync.connect(rocketmq.address, timeout_s=30) as mq:
        mq.send_batch("Jobs", [b"%d" % number for number in range(6)])
        with mq.pop_consumer("workers", "Jobs", invisible_s=60, ordered=ordered) as messages:
            for _ in range(6):
                with messages.receive(timeout_s=30).ack_on_success() as message:
                    handled.append((message.body, message.delivery_attempt))
                    rocketmq.clock.advance(seconds=25)

    assert [(b"%d" % number, 1) for number in range(6)] == handled
