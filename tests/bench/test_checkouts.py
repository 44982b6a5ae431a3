"""Tests how the results of two alternately loaded clusters are compared."""

from bench.checkouts import alternate, median_ratio, side_of


def test_sides_are_loaded_in_turn_and_the_first_round_does_not_count() -> None:
    log = []

    def load(side):
        log.append(side)
        return len(log)

    results = alternate(["before", "after"], 3, load)

    assert ["after", "before", "before", "after", "after", "before", "before", "after"] == log
    assert [[3, 6, 7], [4, 5, 8]] == results


def test_the_ratio_is_the_median_of_the_per_round_ratios() -> None:
    """The ratio of the medians would be 1."""
    assert 1.1 == median_ratio([(110, 1), (100, 1), (60, 1)], [(100, 9), (200, 9), (50, 9)])


def test_a_side_is_built_from_the_cluster_status() -> None:
    servers = [
        {"role": role, "pid": pid, "address": f"127.0.0.1:{pid}"}
        for pid, role in enumerate(["", "follower", "leader", "follower"], 1)
    ]

    side = side_of("here", {"directory": "data", "servers": servers})

    assert ("127.0.0.1:1", "127.0.0.1:3", [3, 2, 4]) == (side.namesrv, side.leader, side.pids)
