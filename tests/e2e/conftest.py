"""A fixture that sets the load of the fault scenarios."""

import pytest

from chaos import load


@pytest.fixture
def sends_between_faults(monkeypatch: pytest.MonkeyPatch, exhaustive: bool) -> int:
    """Reduce the load of a scenario that mostly waits for timeouts. The full load uses a core."""
    if not exhaustive:
        monkeypatch.setattr(load, "PAUSE_S", 0.05)
        monkeypatch.setattr(load, "SENDS_AT_LEAST", 50)
    return load.SENDS_AT_LEAST
