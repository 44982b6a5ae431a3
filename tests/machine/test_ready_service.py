"""The systemd units restart servers, and their readiness check works on a secured cluster."""

from configparser import ConfigParser

import pytest
import trio
from structlog.testing import capture_logs

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.cli.main import main
from dledger_py.runtime.settings import load
from tests.broker.running_brokers import brokers
from tests.docs.pages import ROOT
from tests.machine.servers import name_servers
from tests.runtime.certificates import write_files

SETTINGS = """
namesrv = ["127.0.0.1:{port}"]
access = {{ mode = "enforcing", key_file = "{key_file}" }}

[tls]
mode = "enforcing"
connect = true
client_certificates = "required"
certificate = "{certificate}"
key = "{key}"
ca = "{ca}"
"""


def service(name: str):
    unit = ConfigParser()
    unit.read(ROOT / f"deploy/systemd/dledger-{name}.service")
    return unit["Service"]


@pytest.mark.parametrize("name", ["broker", "namesrv"])
def test_server_is_restarted_after_every_exit_except_a_configuration_error(name):
    assert ("always", "78") == (service(name)["Restart"], service(name)["RestartPreventExitStatus"])


async def test_the_ready_service_passes_under_access_control_and_tls(tmp_path, reserved_port):
    files = write_files(tmp_path, "127.0.0.1")
    (tmp_path / files["key"]).chmod(0o600)
    ClusterKeys.create(key_file := tmp_path / "cluster.key")
    file = tmp_path / "broker.toml"
    file.write_text(SETTINGS.format(port=reserved_port, key_file=key_file, **files))
    config = load(BrokerConfig, file)
    security = {"access": config.access, "tls": config.tls}
    _, *arguments = service("ready")["ExecStart"].replace("/etc/dledger", str(tmp_path)).split()
    assert str(file) in arguments

    def exit_code():
        with pytest.raises(SystemExit) as end:
            main(arguments)
        return end.value.code

    with capture_logs():
        async with (
            name_servers(tmp_path, reserved_port, "127.0.0.1", **security),
            brokers(tmp_path, 1, namesrv=config.namesrv, **security) as group,
        ):
            await group.start()

            assert not await trio.to_thread.run_sync(exit_code)
