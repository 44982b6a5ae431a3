"""Applies the classes that Kombu's suite shares between transports to this transport."""

import os
import socket
from uuid import uuid4

import pytest
from kombu import Connection
from t.integration import common

import dledger_py.integrations.kombu  # noqa: F401


@pytest.fixture
def url():
    """The cases reuse queue names, so each has its own namespace."""
    return f"{os.environ['TEST_BROKER']}/{uuid4().hex}"


@pytest.fixture
def dead_url():
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        yield f"dledger://127.0.0.1:{not_listening.getsockname()[1]}"


@pytest.fixture
def connection(url):
    return Connection(url)


@pytest.fixture
def invalid_connection(dead_url):
    return Connection(dead_url)


@pytest.fixture
def failover_connection(url, dead_url):
    return Connection(f"{dead_url}/{url.rpartition('/')[2]};{url}")


for name, base in vars(common).items():
    if name.startswith("Bas") and isinstance(base, type):
        globals()[f"test_{name}"] = type(f"test_{name}", (base,), {})
