"""One message of each queue is handed out at a time."""

from dledger_py.client.consume.in_order import OrderedBuffer


def test_the_next_of_a_queue_waits_for_the_one_before() -> None:
    in_order: OrderedBuffer[str, int] = OrderedBuffer()

    assert in_order.add("a", [1, 2]) == 1
    assert in_order.add("a", [3]) is None
    assert in_order.add("b", [7]) == 7
    assert [in_order.done("a"), in_order.done("a"), in_order.done("a")] == [2, 3, None]
    assert in_order.add("a", [4]) == 4
    assert in_order.add("b", []) is None
    assert in_order.done("b") is None


def test_what_is_forgotten_is_not_handed_out() -> None:
    in_order: OrderedBuffer[str, int] = OrderedBuffer()
    in_order.add("a", [1, 2])
    in_order.forget("a")

    assert in_order.done("a") is None
    assert in_order.add("a", [5]) == 5
