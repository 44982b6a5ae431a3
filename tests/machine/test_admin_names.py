"""The admin tools reach every name server that a host name resolves to."""

from dledger_py.admin import Admin
from dledger_py.runtime.client_tls import TlsSettings
from tests.broker.running_brokers import brokers
from tests.machine.servers import knows_a_broker, name_servers
from tests.polling import wait_until
from tests.runtime.certificates import write_files


async def test_changes_and_health_checks_reach_every_name_server_behind_a_host_name(
    hosts, tmp_path, reserved_port
):
    # The certificate is not valid for the IP addresses.
    files = write_files(tmp_path, "names.test")
    (tmp_path / files["key"]).chmod(0o600)
    ips, name = ["127.0.0.1", "127.0.0.2"], f"names.test:{reserved_port}"
    hosts["names.test"] = ips
    tls = TlsSettings(mode="permissive", **files)
    async with (
        name_servers(tmp_path, reserved_port, *ips, tls=tls) as servers,
        brokers(tmp_path, 1, namesrv=(name,)) as group,
    ):
        await group.start()
        await group.wait_leader()
        await wait_until(lambda: all(server.table.topic_count for server in servers))
        admin = Admin(name, tls=files["ca"])
        before = [server.server.statistics().accepted for server in servers]
        await admin.wipe_write_perm("broker-a")
        after = [server.server.statistics().accepted for server in servers]
        states = await admin.name_server_states()

        assert all(map(knows_a_broker, servers))
    assert all(new > old for new, old in zip(after, before, strict=True))
    assert [(f"names.test/{ip}:{reserved_port}", None) for ip in ips] == [
        (state.address, state.error) for state in states
    ]
