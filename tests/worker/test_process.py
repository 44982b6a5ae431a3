"""Tests the parts of `dledger worker` that need no separate process."""

import faulthandler
import sys
import time
from unittest.mock import Mock

import pytest

from dledger_py.child_processes import restart_delay_s
from dledger_py.worker.process import application
from dledger_py.worker.process.endpoint import Endpoint
from dledger_py.worker.process.loading import load_application
from dledger_py.worker.process.options import ProgramFailed
from dledger_py.worker.process.stopping import StopRequest
from dledger_py.worker.watchdog import Watchdog

IMPORT = "from dledger_py.worker import Worker\n"


@pytest.fixture
def write_shop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    yield (tmp_path / "loaded_shop.py").write_text
    sys.modules.pop("loaded_shop", None)


@pytest.mark.parametrize("name", ["loaded_shop:app", "loaded_shop", "loaded_shop:Shop.worker"])
def test_the_application_is_found_in_the_current_directory(write_shop, name):
    write_shop(IMPORT + "app = Worker()\nclass Shop:\n    worker = app")

    assert load_application(name) is sys.modules["loaded_shop"].app


@pytest.mark.parametrize(
    "name, source, message",
    [
        ("no_shop.tasks:app", "", "there is no module 'no_shop' in "),
        ("src/shop.py:app", "", "write the application as MODULE:NAME, as in src.shop:app"),
        (":app", "", "'' is not a module name"),
        ("loaded_shop:ap", "app = Worker()", "has no attribute 'ap'; use loaded_shop:app"),
        ("loaded_shop:app", "app = 1", "has the type int, but a Worker is expected; create one"),
        ("loaded_shop", "a, b = Worker(), Worker()", "use loaded_shop:a or loaded_shop:b"),
    ],
)
def test_a_wrong_name_is_a_usage_error_with_advice(write_shop, name, source, message):
    write_shop(IMPORT + source)

    with pytest.raises(ProgramFailed) as failure:
        load_application(name)

    assert message in failure.value.message
    assert 2 == failure.value.exit_code


def test_a_failing_import_shows_only_the_frames_of_the_application(write_shop):
    write_shop("import loaded_sh")

    with pytest.raises(ProgramFailed) as failure:
        load_application("loaded_shop:app")

    assert 'loaded_shop.py", line 1' in failure.value.message
    assert 1 == failure.value.message.count("File ")
    assert 1 == failure.value.exit_code


def test_the_restart_delay_doubles_up_to_a_limit_and_resets_after_a_stable_run():
    delays = [0.0]
    for _ in range(8):
        delays.append(restart_delay_s(delays[-1], uptime_s=1, min_s=0.5))

    assert [0.5, 1, 2, 4, 8, 16, 30, 30] == delays[1:]
    assert 0.5 == restart_delay_s(30, uptime_s=60, min_s=0.5)


async def test_one_blocked_event_loop_fails_the_liveness_probe():
    healthy, blocked = (application.Application(None, StopRequest()) for _ in range(2))
    blocked._heartbeat_s = time.monotonic() - application.BLOCKED_S_MAX - 1

    assert (200, [b"ok\n"]) == await Endpoint([healthy]).respond("/livez")
    status, [reason] = await Endpoint([healthy, blocked]).respond("/livez")
    assert 503 == status
    assert reason.startswith(b"process 2: the event loop has been blocked for")


def test_the_watchdog_follows_the_shortest_limit_and_is_not_set_for_each_call(monkeypatch):
    timers = []
    monkeypatch.setattr(faulthandler, "dump_traceback_later", lambda s, **_: timers.append(s))
    monkeypatch.setattr(faulthandler, "cancel_dump_traceback_later", lambda: timers.append(None))
    limited, unlimited, watchdog = Mock(timeout_s=10), Mock(timeout_s=None), Watchdog()

    for _ in range(3):
        watchdog.add(limited)
        watchdog.remove(limited)
    assert [15] == timers

    watchdog.add(unlimited)
    watchdog.add(limited)
    watchdog.remove(limited)
    assert [15, None, 15, None] == timers
