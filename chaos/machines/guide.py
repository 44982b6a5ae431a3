"""The configuration of each machine, taken from the installation guide and from `deploy/`."""

import re
import shutil
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
ADDRESSES: Final = {"n0": "10.0.0.1", "n1": "10.0.0.2", "n2": "10.0.0.3"}
PRIORITIES: Final = {"n0": 150, "n1": 100, "n2": 50}
VIRTUAL_ADDRESS: Final = "10.0.0.10"
STABLE_PORT: Final = 10901
NAMESRV: Final = f"{VIRTUAL_ADDRESS}:9866"
"""The name server address for applications, as given in the guide."""

DIRECT_NAMESRV: Final = ";".join(f"{address}:9876" for address in ADDRESSES.values())


def write_configuration(node: str, etc: Path) -> None:
    """Write the configuration files for `node` to `etc`, which stands in for /etc."""
    guide = (ROOT / "docs/operations/install.md").read_text()
    broker, namesrv, *_ = re.findall(r"^```toml\n(.*?)^```$", guide, re.MULTILINE | re.DOTALL)
    (etc / "dledger").mkdir(parents=True)
    (etc / "dledger/broker.toml").write_text(broker)
    (etc / "dledger/namesrv.toml").write_text(namesrv)
    for program in ("haproxy", "keepalived"):
        shutil.copytree(ROOT / "deploy" / program, etc / program)
    _edit(etc / "dledger/broker.toml", 'node = "n0"', f'node = "{node}"')
    _edit(etc / "haproxy/haproxy.cfg", "localpeer n0", f"localpeer {node}")
    _edit(etc / "keepalived/keepalived.conf", "priority 150", f"priority {PRIORITIES[node]}")


def _edit(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    if text.count(old) != 1:
        raise ValueError(f"{path} must contain {old!r} exactly once")
    path.write_text(text.replace(old, new))
