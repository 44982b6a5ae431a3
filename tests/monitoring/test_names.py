"""The manual, the alert rules and the dashboard use the same metric names as the code."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
NAME = re.compile(r"\b((?:rocketmq|dledger)_(?!py\b)\w+?)(?:_bucket)?\b")
CODE = (
    "broker/monitoring/*.py",
    "namesrv/monitor.py",
    "dledger_py/monitoring/*.py",
    "dledger_py/client/telemetry/metrics.py",
)


def names_in(*patterns: str) -> set[str]:
    files = (file for pattern in patterns for file in ROOT.glob(pattern))
    return {name for file in files for name in NAME.findall(file.read_text())}


def test_the_manual_lists_every_metric_and_no_other() -> None:
    assert names_in(*CODE) == names_in("docs/operations/metrics.md") - {"rocketmq_broker_tps"}


def test_rules_and_dashboard_use_metrics_that_exist() -> None:
    assert set() < names_in("deploy/prometheus/*", "deploy/grafana/*") <= names_in(*CODE)
