"""A real Prometheus that scrapes a local cluster and evaluates the shipped rules."""

import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from urllib.parse import urlencode

import trio
import yaml
from attrs import define, field

from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.ports import PortReservations
from tests.monitoring.scraping import get
from tests.polling import WaitTimedOut, wait_until

ROOT = Path(__file__).resolve().parents[3]
RULES = (ROOT / "deploy/prometheus/alerts.yml").read_text()
PATIENCE_S = 120
LOOK_S = 0.25


def shortened(rules: str) -> str:
    """Return the rules with the same expressions and thresholds, but seconds instead of minutes.

    Only the archive's table counts as filling earlier, at 100 rows.
    """
    rules = rules.replace("table_used_ratio) >= 0.7", "table_used_ratio) >= 0.0001")
    return re.sub(r"(\[|offset )\d+m", r"\g<1>15s", re.sub(r"for: \w+", "for: 2s", rules))


def metrics_port(cluster: LocalCluster, server: str) -> int:
    return int(cluster.layout.metrics[server].rpartition(":")[2])


@define
class Prometheus:
    port: int
    fired: set[str] = field(factory=set)

    async def query(self, expression: str) -> list[dict[str, str]]:
        """Run the query, and return the labels of each series whose value is a number."""
        status, body = await get(self.port, f"/api/v1/query?{urlencode({'query': expression})}")
        assert 200 == status, f"{expression}: {body}"
        found = json.loads(body)["data"]["result"]
        return [series["metric"] for series in found if series["value"][1] != "NaN"]

    async def wait(self, expression: str) -> None:
        try:
            await wait_until(
                lambda: self.query(expression), expression, timeout_s=PATIENCE_S, interval_s=LOOK_S
            )
        except WaitTimedOut as error:
            error.add_note(f"alerts: {await self.query('ALERTS')}")
            raise

    async def fires(self, name: str, **labels: str) -> None:
        about = "".join(f',{label}="{value}"' for label, value in labels.items())
        await self.wait(f'ALERTS{{alertname="Dledger{name}",alertstate="firing"{about}}}')
        self.fired.add(f"Dledger{name}")
        alerts = json.loads((await get(self.port, "/api/v1/alerts"))[1])["data"]["alerts"]
        texts = {
            active["labels"]["alertname"]: active["annotations"]["summary"] for active in alerts
        }
        print(f"  Dledger{name}: {texts.get(f'Dledger{name}')}", flush=True)

    async def wait_quiet(self) -> None:
        """Wait until all servers are ready and no alert is firing or pending."""
        await self.wait("sum(dledger_ready) == count(up) unless on () ALERTS")


@asynccontextmanager
async def open_prometheus(cluster: LocalCluster, folder: Path) -> AsyncIterator[Prometheus]:
    targets = [
        {"targets": [address], "labels": {"instance": name, "namespace": "production"}}
        for name, address in cluster.layout.metrics.items()
    ]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yml"],
        "scrape_configs": [{"job_name": "rocketmq", "static_configs": targets}],
    }
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    (folder / "alerts.yml").write_text(shortened(RULES))
    with closing(PortReservations()) as ports:
        prometheus = Prometheus(ports.reserve_any())
        command = [
            "prometheus",
            f"--config.file={folder}/prometheus.yml",
            f"--storage.tsdb.path={folder}/series",
            f"--web.listen-address=127.0.0.1:{prometheus.port}",
            "--log.level=error",
        ]
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(trio.run_process, command))
            await wait_status(prometheus.port, "/-/ready", 200)
            yield prometheus
            nursery.cancel_scope.cancel()


async def wait_status(port: int, path: str, status: int) -> None:
    async def has_status() -> bool:
        return status == (await get(port, path))[0]

    await wait_until(
        has_status,
        f"{status} from {path}",
        timeout_s=PATIENCE_S,
        interval_s=LOOK_S,
        retry_on=OSError,
    )
