"""A broker whose wall clock is ten hours slow, so that the data it stores is ten hours old."""

import sys
import time

BEHIND_NS = 10 * 3600 * 10**9
now_ns = time.time_ns
time.time_ns = lambda: now_ns() - BEHIND_NS  # Patch this before the broker imports it.

from dledger_py.broker.__main__ import main  # noqa: E402

if __name__ == "__main__":
    sys.exit(main())
