"""The manual, the alert rules and the dashboard use the right metric names and labels."""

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
    assert names_in(*CODE) == names_in("docs/reference/metrics.md") - {"rocketmq_broker_tps"}


def test_rules_and_dashboard_use_metrics_that_exist() -> None:
    assert set() < names_in("deploy/prometheus/*", "deploy/grafana/*") <= names_in(*CODE)


def test_every_aggregation_in_the_rules_keeps_installations_apart() -> None:
    rules = (ROOT / "deploy/prometheus/alerts.yml").read_text()
    aggregations = re.findall(
        r"\b(?:sum|min|max|avg|count|on|ignoring) ?(?:by |without )?\(.*", rules
    )

    assert aggregations
    keeping = (
        "by (job, namespace, cluster",
        "without (instance, node_id)",
        "on (job, namespace)",  # The series `up` has no cluster.
    )
    assert [] == [text for text in aggregations if not any(form in text for form in keeping)]


def test_every_selector_in_the_dashboard_selects_one_installation() -> None:
    dashboard = (ROOT / "deploy/grafana/dledger.json").read_text().replace('\\"', "'")
    panels = dashboard.partition('"panels"')[2]
    selectors = re.findall(r"\b((?:rocketmq|dledger|process)_\w+|up\b)(\{.*?\})?", panels)

    assert selectors
    for name, labels in selectors:
        assert "job='$job',namespace='$namespace'" in labels, name
        assert "cluster='$cluster'" in labels or name.startswith(("up", "process_")), name
