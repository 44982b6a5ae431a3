"""Provides a real S3 server, and keeps the tests away from any other."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from toolchain.seaweed import Seaweed, open_seaweed

pytest.register_assert_rewrite("tests.storage.store_contract")


@pytest.fixture(autouse=True)
def without_cloud_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith("AWS_"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")


@pytest.fixture
async def seaweed(tmp_path: Path) -> AsyncIterator[Seaweed]:
    async with open_seaweed(tmp_path / "seaweed") as server:
        yield server
