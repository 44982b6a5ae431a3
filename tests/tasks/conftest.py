"""Provides the fixture of the table's stories."""

import pytest

pytest.register_assert_rewrite("tests.tasks.stories")

from tests.tasks.stories import new_story  # noqa: E402, F401
