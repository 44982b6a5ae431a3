"""A broker that runs an earlier release for as long as a link next to its configuration exists.

The link `n0.release` makes the broker with the configuration `n0.toml` run the sources that the
link points to. To upgrade the broker, remove the link and restart the broker.
"""

import os
import sys
from pathlib import Path


def release_link(config_path):
    return Path(config_path).with_suffix(".release")


if __name__ == "__main__":
    link = release_link(sys.argv[sys.argv.index("--config") + 1])
    if link.exists():
        os.environ["PYTHONPATH"] = str(link.resolve())
    os.execv(sys.executable, [sys.executable, "-P", "-m", "dledger_py.broker", *sys.argv[1:]])
