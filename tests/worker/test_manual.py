"""Runs the order worker and its tests exactly as docs/guide/applications/worker.md shows them."""

import inspect
import re
import sys
from types import ModuleType

import pytest

from tests.docs.pages import read

SHOP, TESTS, *_ = read("docs/guide/applications/worker.md").blocks("python")


@pytest.mark.parametrize("name", re.findall(r"def (test_\w+)", TESTS))
def test_the_example_in_the_manual_passes(name, request, monkeypatch):
    shop, tests = ModuleType("shop"), {}
    monkeypatch.setitem(sys.modules, "shop", shop)
    exec(SHOP, vars(shop))
    exec(TESTS, tests)

    tests[name](*map(request.getfixturevalue, inspect.signature(tests[name]).parameters))


def test_the_periodic_jobs_in_the_manual_run(rocketmq, rocketmq_worker):
    names = {}
    exec("\n".join(read("docs/guide/applications/periodic.md").blocks("python")), names)
    names["test_prices_are_refreshed_six_times_an_hour"](rocketmq, rocketmq_worker)
