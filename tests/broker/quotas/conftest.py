"""A broker with access control and the fast path."""

from importlib import import_module

import pytest

from dledger_py import native
from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.client.credentials import Credentials
from dledger_py.remoting.commands.topics import CreateTopic
from tests.broker.pop.pop_harness import PopHarness


@pytest.fixture
def broker(tmp_path, monkeypatch):
    """Create a broker with access control and the fast path, and the topics `orders` and `free`."""
    monkeypatch.setattr(native, "compiled", import_module("dledger_py.native._hot_path"))
    keys = ClusterKeys.create(tmp_path / "key")
    access = AccessSettings(mode="enforcing", key_file=str(tmp_path / "key"))
    broker = PopHarness(tmp_path / "data", access=access)
    broker.client.credentials = Credentials(SERVER_USER, keys.server_secrets[0])
    broker.ask(CreateTopic(topic="free", read_queue_nums=2, write_queue_nums=2, perm=6))
    return broker.populate()
