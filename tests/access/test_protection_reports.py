"""Tests of what running brokers and name servers report about their protection and backups."""

import shutil
from datetime import UTC, datetime, timedelta

import pytest
from attrs import evolve

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.admin import Admin
from dledger_py.backup.backup_time import record_backup
from dledger_py.client.errors import AccessDenied
from dledger_py.monitoring.protection import ServerProtection
from tests.broker.waiting.processes import open_processes
from tests.monitoring.scraping import scrape
from tests.polling import wait_until
from tests.runtime.certificates import settings_in, write_files


async def test_health_shows_what_each_running_server_enforces_and_rejects(tmp_path):
    key_file, own_key_file = tmp_path / "key", tmp_path / "n1.key"
    ClusterKeys.create(key_file)
    shutil.copy(key_file, own_key_file)
    access = AccessSettings(mode="enforcing", key_file=str(key_file))
    async with open_processes(tmp_path, 2, access=access) as processes:
        permissive = AccessSettings(mode="permissive", key_file=str(own_key_file))
        soon = datetime.now(UTC) + timedelta(days=3)
        tls = settings_in(tmp_path / "tls", mode="permissive", not_after=soon)
        n0, n1 = (processes.config(name, "n0", "n1") for name in ("n0", "n1"))
        await processes.start(n0, evolve(n1, access=permissive, tls=tls))
        await wait_until(lambda: processes.leader and len(processes.routed) == 2)
        name_server, broker = processes.name_server, processes["n1"]
        admin = Admin.with_cluster_key(name_server.config.listen, key_file)

        record_backup(n1.data_dir)
        own_key_file.write_text("damaged")
        key_file.unlink()
        for server_file in (broker.context.key_file, name_server.key_file):
            await server_file.reload(name_server.host)
        write_files(tmp_path / "tls", "127.0.0.1", not_after=soon - timedelta(days=4))
        broker.context.tls.files.reload_and_log()
        health = await admin.health()
        to_a_stranger = ServerProtection.of_table(await processes.runtime("n1"))
        metrics = await scrape(broker.monitor, name_server.monitor)
        with pytest.raises(AccessDenied):
            await Admin(name_server.config.listen).health()

    texts = "\n".join(finding.text for finding in health.findings)
    assert ("half-protected", ()) == (health.protection.status, health.protection.unknown_servers)
    for expected in (
        "access.mode is permissive on n1 of broker-a, so",
        "tls.mode is permissive on n1 of broker-a, so",
        "members replicate messages in plain text on n",
        "the certificate for clients on n1 of broker-a expires in 3 days",
        "n1 of broker-a cannot use its certificate for clients",
        "n1 of broker-a cannot use its key file",
        f"name server {name_server.config.listen} cannot use its key file",
    ):
        assert expected in texts
    assert "need not prove" not in texts
    assert not to_a_stranger.key_fingerprint
    assert ServerProtection.of_table(health.name_servers[0].settings).key_fingerprint
    assert health.groups[0].backup_age_s is not None
    assert [2, 1] == metrics.values("dledger_files_rejected")
    assert metrics.values("dledger_backup_timestamp_seconds", member="n1")[0] > 0
