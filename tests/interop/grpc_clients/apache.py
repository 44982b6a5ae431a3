"""Runs Apache's name server, broker and proxy 5.5.0, with lite topics enabled."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from pathlib import Path

from programs import BUILD
from proxy import START_LIMIT_S, open_proxy

from dledger_py.admin import Admin
from dledger_py.cluster.leaders import addresses_by_group
from dledger_py.cluster.ports import PortReservations
from toolchain.children import Children, open_children, wait_until
from toolchain.java import JAVA

JARS = BUILD / "apache"
LITE_TOPICS_MAX = 100
"""The quota on both sides. It is low enough for a script to reach it quickly."""

BROKER_SETTINGS = {
    "brokerName": "broker-a",
    "brokerIP1": "127.0.0.1",
    "brokerIP2": "127.0.0.1",
    "autoCreateTopicEnable": "false",
    "enableLmq": "true",
    "enableMultiDispatch": "true",
    "enableLmqQuota": "true",
    "maxLmqConsumeQueueNum": LITE_TOPICS_MAX,
    "mappedFileSizeCommitLog": 64 << 20,
    # By default, a slow machine or a nearly full disk makes the broker reject sends.
    "brokerFastFailureEnable": "false",
    "diskMaxUsedSpaceRatio": 95,
}


@asynccontextmanager
async def open_apache(folder: Path) -> AsyncIterator[tuple[Admin, str]]:
    """Start the servers, and yield an admin client and the proxy's gRPC endpoint."""
    with closing(PortReservations()) as ports:
        async with open_children() as children:
            port = ports.reserve_any()
            namesrv = f"127.0.0.1:{port}"
            _start(children, "namesrv", folder, {"listenPort": port})
            addresses = {
                "namesrvAddr": namesrv,
                "listenPort": ports.reserve_any_with_vip(),
                "haListenPort": ports.reserve_any(),
            }
            _start(children, "broker", folder, BROKER_SETTINGS | addresses)

            async def is_registered() -> bool:
                children.check()
                return bool(await addresses_by_group(namesrv))

            await wait_until(
                is_registered,
                what="waiting for Apache's broker",
                explain=children.tails,
                timeout_s=START_LIMIT_S,
            )
            async with open_proxy(namesrv, folder, JARS) as endpoint:
                yield Admin(namesrv), endpoint


def _start(children: Children, name: str, folder: Path, settings: Mapping[str, object]) -> None:
    """Start a server that keeps its data and logs in its own directory."""
    home, config = folder / name, folder / f"{name}.conf"
    lines = (f"{key}={value}\n" for key, value in {"bindAddress": "127.0.0.1", **settings}.items())
    config.write_text("".join(lines))
    options = ["-Xmx512m", "-XX:MaxDirectMemorySize=1g"]
    options += [f"-Duser.home={home}", f"-Drocketmq.home.dir={home}"]
    main_class = f"org.apache.rocketmq.{name}.{name.title()}Startup"
    command = [*JAVA, *options, "-cp", f"{JARS}/*", main_class, "-c", str(config)]
    children.start(name, command, folder=home)
