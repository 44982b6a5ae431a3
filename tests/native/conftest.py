"""Fixtures that run code both with and without the C extension."""

from collections import Counter
from collections.abc import Callable
from importlib import import_module

import pytest

from dledger_py import native


class ExtensionComparer:
    """A proxy for the extension module that counts the calls that the extension did not decline."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._module = import_module("dledger_py.native._hot_path")
        self._monkeypatch = monkeypatch
        self.taken = Counter()

    def __getattr__(self, name: str) -> Callable:
        def counted(*arguments):
            result = getattr(self._module, name)(*arguments)
            self.taken[name] += result[0] if name == "read_sends" else result is not None
            return result

        return counted

    def run(self, compiled: bool, function: Callable, *arguments):
        self._monkeypatch.setattr(native, "compiled", self if compiled else None)
        return function(*arguments)

    def agree(self, function: Callable, *arguments, raising=()):
        """Assert that C and Python produce the same result or error, and return it."""
        outcomes = []
        for compiled in (False, True):
            try:
                outcomes.append(self.run(compiled, function, *arguments))
            except raising as error:
                outcomes.append(repr(error))
        assert outcomes[0] == outcomes[1], arguments
        return outcomes[0]


@pytest.fixture
def both(monkeypatch: pytest.MonkeyPatch) -> ExtensionComparer:
    """Return a `ExtensionComparer`. The test fails, rather than skips, if the extension was not
    built.
    """
    return ExtensionComparer(monkeypatch)
