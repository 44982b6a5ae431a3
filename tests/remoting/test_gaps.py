"""Tests the arithmetic of gaps against a list of the usable numbers."""

from hypothesis import given
from hypothesis import strategies as st

from dledger_py.remoting.commands.gaps import Gaps

NUMBERS = st.integers(0, 30)
GAPS = (
    st.sets(NUMBERS, max_size=8)
    .map(sorted)
    .map(lambda bounds: Gaps(tuple(zip(bounds[::2], bounds[1::2], strict=False))))
)


def usable(gaps, first=0, end=40):
    return [n for n in range(first, end) if not any(a <= n < b for a, b in gaps.ranges)]


@given(GAPS, NUMBERS, NUMBERS)
def test_gaps_agree_with_a_list_of_the_usable_numbers(gaps, first, end):
    assert gaps.is_well_formed()
    assert usable(gaps) == [gaps.at_rank(rank) for rank in range(len(usable(gaps)))]
    assert len(usable(gaps, first, end)) == gaps.count(first, end)
    assert usable(gaps, first)[0] == gaps.skip(first)
    assert [-1, *usable(gaps, 0, first)][-1] == gaps.previous(first)
    assert usable(gaps, first, end) == [
        number for part in gaps.remove_from([(first, end)]) for number in range(*part)
    ]


@given(GAPS, NUMBERS)
def test_folding_changes_nothing_from_its_limit_on(gaps, below):
    folded = gaps.folded(below)

    assert folded.is_well_formed()
    assert sum(end < below for _start, end in folded.ranges) <= 1
    assert [*map(gaps.rank, range(below, 40))] == [*map(folded.rank, range(below, 40))]
