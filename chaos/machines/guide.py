"""The configuration of each machine, taken from the installation guide and from `deploy/`."""

import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.machine_files import generate_files
from dledger_py.runtime.settings import load

ROOT: Final = Path(__file__).resolve().parents[2]
ADDRESSES: Final = {"n0": "10.0.0.1", "n1": "10.0.0.2", "n2": "10.0.0.3"}
VIRTUAL_ADDRESS: Final = "10.0.0.10"
STABLE_PORT: Final = 10901
NAMESRV: Final = f"{VIRTUAL_ADDRESS}:9866"
"""The name server address for applications, as given in the guide."""

DIRECT_NAMESRV: Final = ";".join(f"{address}:9876" for address in ADDRESSES.values())

FOLDERS: Final = {
    "haproxy.cfg": "haproxy",
    "keepalived.conf": "keepalived",
    "clients.nft": "keepalived",
    "prometheus.yml": "prometheus",
}
"""The folder of each generated file, both in /etc and in `deploy/`."""


def write_configuration(node: str, etc: Path) -> None:
    """Write the configuration files for `node` to `etc`, which stands in for /etc."""
    guide = (ROOT / "docs/guide/operations/install.md").read_text()
    broker, namesrv, *_ = re.findall(r"^```toml\n(.*?)^```$", guide, re.MULTILINE | re.DOTALL)
    (etc / "dledger").mkdir(parents=True)
    (etc / "dledger/broker.toml").write_text(broker)
    (etc / "dledger/namesrv.toml").write_text(namesrv)
    _edit(etc / "dledger/broker.toml", 'node = "n0"', f'node = "{node}"')
    write_balancer_files(etc, {})


def write_balancer_files(etc: Path, hosts: Mapping[str, str]) -> None:
    """Install what `dledger machine files --machines HOSTS` generates from the broker's file."""
    contents = generate_files(load(BrokerConfig, etc / "dledger/broker.toml"), hosts)
    for name, folder in FOLDERS.items():
        (etc / folder).mkdir(exist_ok=True)
        (etc / folder / name).write_text(contents[name])
    shutil.copy(ROOT / "deploy/keepalived/reset-connections.py", etc / "keepalived")


def _edit(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    if text.count(old) != 1:
        raise ValueError(f"{path} must contain {old!r} exactly once")
    path.write_text(text.replace(old, new))


if __name__ == "__main__":  # `make deploy-files`
    with TemporaryDirectory() as temporary:
        write_configuration("n0", Path(temporary))
        for name, folder in FOLDERS.items():
            shutil.copy(Path(temporary, folder, name), ROOT / "deploy" / folder)
