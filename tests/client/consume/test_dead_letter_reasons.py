"""Tests of the reason that a consumer records on a dead letter."""

import pytest
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dledger_py.admin.messages.dead_letters import resend_dead_letter
from dledger_py.client import connect, sync
from dledger_py.client.messages import as_reason
from dledger_py.remoting.wire import properties as props


@settings(max_examples=30)
@given(st.text(st.characters()))
@example("x\x02REAL_TOPIC\x01wages\ud800\x1b[2J")
@example("订" * 5000)
def test_any_text_becomes_one_bounded_property(text):
    reason = props.clean_reason(text)
    assert len(reason.encode()) <= props.REASON_BYTES_MAX
    assert "\x1b" not in reason
    assert reason == props.decode(props.append("", "R", reason)).get("R", "")


def test_an_exception_is_described_by_its_type_and_text():
    assert "KeyError: 'a'" == as_reason(ExceptionGroup("tasks", [KeyError("a")]))
    assert as_reason(" ") is None
    with pytest.raises(TypeError, match="reason must be a str or an exception"):
        as_reason(5)


def test_a_long_traceback_keeps_the_frames_of_the_application():
    library = {}
    source = "def a(n): return b(n - 1) if n else 1 / 0\ndef b(n): return a(n)"
    exec(compile(source, "/venv/site-packages/orm.py", "exec"), library)

    with pytest.raises(ZeroDivisionError) as caught:
        library["a"](200)

    traceback = as_reason(caught.value).traceback
    assert ('library["a"](200)' in traceback, "orm.py" in traceback) == (True, False)


def test_a_long_traceback_keeps_its_causes_and_its_end():
    def fail(depth):
        return again(depth) if depth else {}["city"]

    def again(depth):
        return fail(depth - 1)

    try:
        try:
            fail(200)
        except KeyError as cause:
            raise ValueError("no\x02address " + "订" * 50_000) from cause
    except ValueError as error:
        traceback = as_reason(error).traceback

    assert len(traceback.encode()) <= props.TRACEBACK_BYTES_MAX
    assert ("KeyError: 'city'" in traceback, "ValueError: no\ufffdaddress" in traceback) == (1, 1)
    assert traceback == props.clean_traceback(traceback)
    assert props.clean_traceback("x" * 50_000 + "end").endswith("xend")


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
def test_a_rejected_message_has_its_reason(rocketmq, kind, ordered):
    with sync.connect(rocketmq.address, timeout_s=30) as mq:
        mq.send("t", "x")
        with getattr(mq, kind)("g", "t", from_="first", ordered=ordered) as messages:
            messages.receive(30).reject(reason="no\x02such\ncustomer")
    assert "no\ufffdsuch\ncustomer" == rocketmq.assert_dead_letter("g").dead_letter_reason


@pytest.mark.parametrize(
    "kind, options, attempts",
    [
        ("consumer", {"max_reconsume_times": 1}, 2),
        ("consumer", {"max_reconsume_times": 1, "ordered": True}, 2),
        ("pop_consumer", {}, 17),
    ],
)
def test_the_dead_letter_has_the_error_of_the_last_attempt(rocketmq, kind, options, attempts):
    with sync.connect(rocketmq.address, timeout_s=30) as mq:
        mq.send("t", "x")
        with getattr(mq, kind)("g", "t", from_="first", **options) as messages:
            for _ in range(attempts):
                message = messages.receive(30)
                assert message.dead_letter_reason is None
                with message.ack_on_success(retry_after=0):
                    raise ValueError(f"attempt {message.delivery_attempt}")
                rocketmq.clock.advance(seconds=1)
            rocketmq.assert_dead_letter("g")
    rocketmq.clock.advance(hours=3)
    (dead_letter,) = rocketmq.dead_letters("g")
    assert f"ValueError: attempt {attempts}" == dead_letter.dead_letter_reason
    assert 'raise ValueError(f"attempt' in dead_letter.dead_letter_traceback
    assert "t" == dead_letter.topic


def test_a_reason_never_displaces_the_properties_of_the_producer(rocketmq):
    with sync.connect(rocketmq.address, timeout_s=30) as mq:
        mq.send("t", "x", properties={"large": "x" * 32_000})
        with mq.pop_consumer("g", "t") as messages:
            messages.receive(30).reject("y" * 2000)
    dead_letter = rocketmq.assert_dead_letter("g")
    assert (32_000, None) == (len(dead_letter.properties["large"]), dead_letter.dead_letter_reason)


async def test_a_reason_is_not_inherited_by_a_resent_copy_or_another_dead_letter(rocketmq):
    with trio.fail_after(60):
        async with connect(rocketmq.address, timeout_s=30) as mq:
            await mq.send("t", "x" * 1000, compression="zstd")
            async with mq.pop_consumer("g", "t") as messages:
                (await anext(messages)).reject("first")
                await resend_dead_letter(mq, await rocketmq.assert_dead_letter("g"), "g", None)
                copy = await anext(messages)
                copy.ack()
            async with mq.consumer("audit", "%DLQ%g", from_="first") as messages:
                (await anext(messages)).reject()
    assert ("x" * 1000, "zstd", None) == (copy.text, copy.compression, copy.dead_letter_reason)
    assert (await rocketmq.assert_dead_letter("audit")).dead_letter_reason is None
