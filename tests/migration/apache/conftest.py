"""Lets pytest explain the failed assertions of the shared comparisons."""

import pytest

pytest.register_assert_rewrite("tests.migration.apache.comparison")
