"""The C and Python code read Apache's commit log in the same way, whichever byte is damaged."""

import pytest

from tests.fuzz import apache_log

STRIDE = 29


@pytest.mark.sampled(2)
@pytest.mark.parametrize("first", range(STRIDE))
def test_both_implementations_agree_on_a_log_with_one_changed_byte(first) -> None:
    for log in apache_log.seeds():
        for at in range(first, len(log), STRIDE):
            apache_log.check(log[:at] + bytes([log[at] ^ 1 << at % 8]) + log[at + 1 :])
