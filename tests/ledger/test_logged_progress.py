"""The leader logs the progress of a follower that is catching up."""

from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from dledger_py.ledger.logged_progress import LOG_INTERVAL_S, POLL_TICKS, CatchUpMonitor


@pytest.mark.parametrize(("end", "percents"), [("streaming", [25, 100]), ("probing", [25])])
async def test_only_a_follower_that_has_caught_up_reaches_100_percent(mock_clock, end, percents):
    peer = SimpleNamespace(peer="n2")
    found = SimpleNamespace(last_index=500, peers=[peer])
    watch = CatchUpMonitor(SimpleNamespace(statistics=lambda: found))
    with capture_logs() as logs:
        for state, match in (("catching-up", 100), ("catching-up", 200), (end, 490), (end, 490)):
            peer.state, peer.match = state, match
            for _ in range(POLL_TICKS):
                watch.tick()
            mock_clock.jump(LOG_INTERVAL_S)

    assert percents == [event["percent"] for event in logs if event.get("what") == "catching up"]
