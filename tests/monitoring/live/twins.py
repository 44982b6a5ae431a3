"""Runs promtool's unit tests on two installations whose names are the same, except for one label.

Every alert applies to the sick installation, and none to its healthy twin.
"""

import re
import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.monitoring.live.dashboards import VARIABLE, queries
from tests.monitoring.live.prometheus import ROOT, RULES

MINUTES = 40  # This is longer than any alert's waiting period.
RISING = "0+1"
VALUES = {
    "up": (0, 1),
    'dledger_events_total,key="leader.lost"': (RISING, 0),
    "dledger_raft_has_leader": (0, 1),
    "dledger_raft_has_quorum": (0, 1),
    "dledger_follower_up": (0, 1),
    "dledger_replication_lag_entries": (300, 0),
    "dledger_standby_up": (0, 1),
    "dledger_standby_in_contact": (0, 1),
    "dledger_standby_lag_seconds": (60, 0),
    'dledger_standby_missing_chunks,member="n10"': (1, 0),
    'dledger_site_superseded,member="n10"': (1, 0),
    "dledger_route_has_leader": (0, 1),
    "dledger_name_servers_registered": (1, 2),
    "dledger_name_servers": (2, 2),
    "dledger_disk_free_bytes": (0, 100),
    "dledger_disk_used_ratio": (1, 0),
    "dledger_disk_low": (1, 0),
    "dledger_archive_failing": (1, 0),
    "dledger_archive_trimming_delayed": (1, 0),
    "dledger_archive_table_used_ratio": (1, 0),
    "dledger_unfinished_at_risk_bytes": (1, 0),
    "dledger_archive_missing_chunks": (1, 0),
    "dledger_archive_damaged_chunks": (1, 0),
    "dledger_loop_stalls_total": (RISING, 0),
    "dledger_clock_wrong": (1, 0),
    "dledger_certificate_expiry_timestamp_seconds": (0, 10**9),
    "dledger_files_rejected": (1, 0),
    "dledger_task_failing": (1, 0),
    "dledger_consumer_stuck": (1, 0),
    'dledger_consumer_messages,state="ready"': (20_000, 6_000),
    "rocketmq_send_to_dlq_messages_total": (RISING, 0),
    "dledger_expired_unread_total": (RISING, 0),
    "dledger_transactions_expired_total": (RISING, 0),
}
"""The values of each series in the sick installation and in the healthy one."""

TESTED_OVER_DAYS = ("DledgerBackupsStopped", "DledgerNeverBackedUp")

BROKER, BACKUP = "dledger_raft_has_leader", "dledger_backup_timestamp_seconds"
RUNNING = {BROKER: "1x72"}
HISTORIES = {
    "one of two brokers is down": (
        RUNNING | {"up": "1x72", 'up,member="n1"': "0x72", f'{BROKER},member="n1"': "1x70 stale"},
        [],
    ),
    "every machine has been down for days": ({"up": "1 0x71", BROKER: "1 stale"}, ["ClusterDown"]),
    "every pod is gone": ({"up": "1x70 stale", BROKER: "1x70 stale"}, ["ClusterDown"]),
    "only a name server is left": ({"up": "1x72", BROKER: "1x70 stale"}, ["ClusterDown"]),
    "no backup was ever attempted": (RUNNING, []),
    "another member is backed up": (
        RUNNING | {BACKUP: "1x72", f'{BACKUP},member="n1"': "0+3600x72"},
        [],
    ),
    "one daily backup has failed": (RUNNING | {BACKUP: f"{25 * 3600}x72"}, []),
    "backups have stopped": (RUNNING | {BACKUP: f"{23 * 3600}x72"}, ["BackupsStopped"]),
    "the member with the backups is gone": (RUNNING | {BACKUP: "1 stale"}, ["BackupsStopped"]),
    "the broker group was removed": ({BACKUP: "1 stale"}, []),
    "every backup has failed": (RUNNING | {BACKUP: "0x72"}, ["NeverBackedUp"]),
}
"""The hourly values of some series over three days, and the alerts that fire at the end."""

PLAIN = {"job": "rocketmq", "namespace": "", "cluster": "DefaultCluster"}
PRODUCTION = PLAIN | {"namespace": "production"}
PAIRS = {
    "two namespaces": (PRODUCTION, PLAIN | {"namespace": "staging"}),
    "machines and a namespace": (PLAIN, PRODUCTION),
    "two jobs": (PLAIN, PLAIN | {"job": "staging"}),
    "two cluster names in one namespace": (PRODUCTION, PRODUCTION | {"cluster": "Staging"}),
}


def check_twins(dashboard: dict[str, Any], folder: Path) -> None:
    """Check that the alerts and the dashboard report exactly the sick installation of each pair."""
    tests = [_test(name, *pair, dashboard) for name, pair in PAIRS.items()]
    tests.append(_shared_machines_test(dashboard))
    _run(tests, "1m", folder / "twins.yml")
    histories = [_history_test(name, *history) for name, history in HISTORIES.items()]
    _run(histories, "1h", folder / "histories.yml")


def _run(tests: list[dict[str, Any]], interval: str, file: Path) -> None:
    rules = str(ROOT / "deploy/prometheus/alerts.yml")
    document = {"rule_files": [rules], "evaluation_interval": interval, "tests": tests}
    file.write_text(yaml.safe_dump(document))
    subprocess.run(["promtool", "test", "rules", file], check=True)


def _history_test(name: str, history: dict[str, str], alerts: list[str]) -> dict[str, Any]:
    """Check one installation beside a healthy one, which must neither hide nor share its alerts."""
    healthy = RUNNING | {"up": "1x72", BACKUP: "0+3600x72"}
    firing = 'ALERTS{alertstate="firing",alertname!="DledgerServerDown"}'
    labels = ({"alertname": f"Dledger{alert}", "namespace": "production"} for alert in alerts)
    return {
        "name": name,
        "interval": "1h",
        "input_series": [
            # Prometheus creates `up`, which therefore lacks the cluster's name.
            _series(series, installation | ({"cluster": ""} if series[:2] == "up" else {}), 0)
            | {"values": values}
            for installation, own in ((PRODUCTION, history), (PLAIN, healthy))
            for series, values in own.items()
        ],
        "promql_expr_test": [
            {
                "expr": f"count by (alertname, namespace) ({firing})",
                "eval_time": "72h",
                "exp_samples": [{"labels": _braces(own), "value": 1} for own in labels],
            }
        ],
    }


def _test(
    name: str, sick: dict[str, str], healthy: dict[str, str], dashboard: dict[str, Any]
) -> dict[str, Any]:
    firing = 'count by (alertname, job, namespace, cluster) (ALERTS{alertstate="firing"})'
    names = re.findall(r"alert: (\w+)", RULES)
    alerts = [sick | {"alertname": alert} for alert in names if alert not in TESTED_OVER_DAYS]
    (leaderless,) = (query for query in queries(dashboard) if "raft_has_leader" in query)

    def selected(installation: dict[str, str]) -> str:
        return VARIABLE.sub(lambda found: installation.get(found[2], ".*"), leaderless)

    expected = {
        firing: [{"labels": _braces(labels), "value": 1} for labels in alerts],
        selected(sick): [{"value": 1}],
        selected(healthy): [{"value": 0}],
    }
    return {
        "name": name,
        "interval": "1m",
        "input_series": [
            _series(series, installation, value)
            for series, values in VALUES.items()
            for installation, value in zip((sick, healthy), values, strict=True)
        ],
        "promql_expr_test": [
            {"expr": query, "eval_time": f"{MINUTES}m", "exp_samples": samples}
            for query, samples in expected.items()
        ],
    }


def _shared_machines_test(dashboard: dict[str, Any]) -> dict[str, Any]:
    """Check that a machine with two processes counts once, and that two pods count twice."""
    processes = [("10.0.0.1:5557", "a"), ("10.0.0.1:5657", "b"), ("a-0", "a"), ("b-0", "b")]
    shared = "Dledger(DiskFilling|DiskFull|ClockWrong|CertificateExpiring|FileRejected)"
    (full_disks,) = (query for query in queries(dashboard) if "disk_low" in query)
    expected = {
        f'count by (host) (ALERTS{{alertstate="firing",alertname=~"{shared}"}})': [
            {"labels": _braces({"host": host}), "value": 5} for host in ("10.0.0.1", "a-0", "b-0")
        ],
        VARIABLE.sub(lambda found: PRODUCTION.get(found[2], ".*"), full_disks): [{"value": 3}],
    }
    return {
        "name": "several processes on a machine",
        "interval": "1m",
        "input_series": [
            _series(series, PRODUCTION | {"instance": instance, "node_id": group}, sick)
            for series, (sick, _) in VALUES.items()
            for instance, group in processes
        ],
        "promql_expr_test": [
            {"expr": query, "eval_time": f"{MINUTES}m", "exp_samples": samples}
            for query, samples in expected.items()
        ],
    }


def _series(series: str, installation: dict[str, str], value: int | str) -> dict[str, str]:
    name, _, own_labels = series.partition(",")
    labels = _braces({"instance": "broker-0", "node_id": "broker-a"} | installation)
    return {"series": f"{name}{labels[:-1]},{own_labels}}}", "values": f"{value}x{MINUTES}"}


def _braces(labels: dict[str, str]) -> str:
    return "{" + ",".join(f'{name}="{value}"' for name, value in labels.items() if value) + "}"
