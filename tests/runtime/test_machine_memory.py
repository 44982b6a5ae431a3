"""Tests for detecting the memory limit set by the machine, systemd or a container."""

from pathlib import Path

import pytest

from dledger_py.runtime.machine_memory import memory_bytes

MB = 1 << 20


def write(root: Path, files: dict[str, str]) -> Path:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(content)
    return root


@pytest.mark.parametrize(
    "files",
    [
        {"sys/fs/cgroup/memory.max": f"{64 * MB}\n"},
        {"sys/fs/cgroup/memory/memory.limit_in_bytes": f"{64 * MB}\n"},
        {
            "proc/self/cgroup": "0::/system.slice/dledger.service\n",
            "sys/fs/cgroup/system.slice/dledger.service/memory.max": f"{64 * MB}\n",
            "sys/fs/cgroup/system.slice/memory.max": "max\n",
        },
        {
            "proc/self/cgroup": "0::/pod/container\n",
            "sys/fs/cgroup/pod/container/memory.max": "max\n",
            "sys/fs/cgroup/pod/memory.max": f"{64 * MB}\n",
        },
        {
            "proc/self/cgroup": "5:cpu,cpuacct:/a\n4:memory:/b\n",
            "sys/fs/cgroup/memory/b/memory.limit_in_bytes": f"{64 * MB}\n",
            "sys/fs/cgroup/memory/a/memory.limit_in_bytes": f"{1 * MB}\n",
        },
    ],
    ids=["container", "container_v1", "systemd", "pod", "v1"],
)
def test_cgroup_limit_is_used(tmp_path: Path, files: dict[str, str]) -> None:
    assert memory_bytes(write(tmp_path, files)) == 64 * MB


def test_machine_memory_is_used_without_a_cgroup_limit(tmp_path: Path) -> None:
    assert memory_bytes(tmp_path / "empty") > 256 * MB
    assert memory_bytes(write(tmp_path, {"sys/fs/cgroup/memory.max": "max\n"})) > 256 * MB
