"""Explains that a local cluster cannot start because its disk is full."""

import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from dledger_py.admin import Admin
from dledger_py.client.errors import ClientError
from dledger_py.cluster.errors import ClusterError

FREE_BYTES_MIN: Final = 1 << 20
"""Room for the configuration files, and for the logs in which a failure is explained."""


def check_room_to_start(directory: Path) -> None:
    """Check the disk before anything is written. **Raises** ClusterError if it is full."""
    existing = next(path for path in (directory, *directory.parents) if path.exists())
    if (free_bytes := shutil.disk_usage(existing).free) < FREE_BYTES_MIN:
        raise ClusterError(
            f"the disk of {directory} is full ({free_bytes >> 10} KiB free)",
            hint="free some space, or choose another disk with --data",
        )


async def check_room_to_lead(directory: Path, admin: Admin, broker_address: str) -> None:
    """Ask a broker whether it has room to stand for election. All brokers share its disk.

    **Raises** ClusterError if it has not. A broker that does not respond proves nothing.
    """
    with suppress(ClientError):
        (status,) = await admin.broker_status(broker_address=broker_address)
        if status.table.get("diskLetsLead") == "false":
            raise ClusterError(
                f"the disk of {directory} is too full for a broker to become the leader "
                f"({int(status.table['diskFreeBytes']) >> 20} MiB free, "
                f"{int(status.table['diskFloorBytes']) >> 20} MiB required)",
                hint="free some space, choose another disk with --data, or lower disk_floor_bytes",
            )
