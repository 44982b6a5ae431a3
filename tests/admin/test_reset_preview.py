"""Tests how the preview of an offset reset counts messages."""

import pytest

from dledger_py.admin.consumers.reset_preview import OffsetMove


@pytest.mark.parametrize(("after", "repeated", "skipped"), [(4, 2, 0), (5, 1, 0), (9, 0, 3)])
def test_a_finished_message_below_the_offset_is_counted_once(after, repeated, skipped):
    finished = ((3, 5), (6, 7))

    move = OffsetMove(broker_name="broker-a", queue_id=0, before=5, after=after, finished=finished)

    assert (move.repeated, move.skipped) == (repeated, skipped)
