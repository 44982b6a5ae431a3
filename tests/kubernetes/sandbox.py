"""A substitute for a container: a process in its own network namespace and read-only root.

It sees this checkout in place of the image, and its user has no name and no home directory. The
network namespace of the checks acts as the node, and routes between the sandboxes.
"""

import itertools
import os
import shlex
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from tests.kubernetes.manifest import ROOT

NODE_ADDRESS = "10.0.0.1"
POD_NETWORK = "10.244.0.0/16"
SERVICE_NETWORK = "10.96.0.0/16"
NODE_ADDRESS_IPV6 = "fd00:10::1"
POD_NETWORK_IPV6 = "fd00:244::/64"
SERVICE_NETWORK_IPV6 = "fd00:96::/112"

_SYSTEM_FOLDERS = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/ssl", "/etc/alternatives")
_numbers = itertools.count(1)


class Identity(NamedTuple):
    """The ids of a container's processes. The defaults are those of the image."""

    user: int = 10001
    group: int = 10001
    fs_group: int | None = None


CLIENT = Identity(fs_group=10001)


def _shell(script):
    subprocess.run(["sh", "-ec", script], check=True)


def set_up_node():
    """Prepare the namespaces that `python -m tests.kubernetes` has created."""
    assert os.getpid() == 1, "These checks change the network. Run `make suite NAME=kubernetes`."
    _shell(f"""
        mount -t tmpfs tmpfs /run
        ip link set lo up
        ip address add {NODE_ADDRESS}/32 dev lo
        echo 1 > /proc/sys/net/ipv4/ip_forward
        ip address add {NODE_ADDRESS_IPV6}/128 dev lo
        echo 1 > /proc/sys/net/ipv6/conf/all/forwarding
        echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad
    """)


def write_hosts(folder, addresses):
    """Atomically replace the names that sandboxes with this `names` folder can resolve."""
    folder.mkdir(exist_ok=True)
    lines = [f"{address} {name}\n" for name, address in addresses.items()]
    (folder / "new").write_text("127.0.0.1 localhost\n" + "".join(lines))
    (folder / "new").replace(folder / "hosts")


class Sandbox:
    """A network namespace with a new address in each family, of which the first is the primary.

    For IPv4, it has a route only to the network `reaches`.
    """

    def __init__(
        self,
        folder,
        *,
        names,
        network=POD_NETWORK,
        reaches="default",
        families=("IPv4",),
        identity=CLIENT,
    ):
        number = next(_numbers)
        self.folder = folder
        self.identity = identity
        links = {
            "IPv4": (f"{network.rpartition('.')[0]}.{number}", NODE_ADDRESS, reaches),
            "IPv6": (POD_NETWORK_IPV6.replace("/64", str(number)), NODE_ADDRESS_IPV6, "default"),
        }
        self.addresses = [links[family][0] for family in families]
        self.mounts = {"/run/names": (names, "ro")}
        self.environment = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
        self._name = name = f"sandbox{number}"
        (folder / "root").mkdir(parents=True)
        self.mount_writable("/tmp", folder / "tmp")
        _shell(f"""
            ip netns add {name}
            ip link add {name} type veth peer name eth0 netns {name}
            ip link set {name} up
            ip -n {name} link set lo up
            ip -n {name} link set eth0 up
        """)
        for address, node, destination in map(links.get, families):
            usable_immediately = "nodad" if ":" in address else ""
            _shell(f"""
                ip address add {node} dev {name} {usable_immediately}
                ip route add {address} dev {name}
                ip -n {name} address add {address} dev eth0 {usable_immediately}
                ip -n {name} route add {node} dev eth0
                ip -n {name} route replace {destination} via {node}
            """)

    def mount_files(self, path, files):
        """Mount files, given as bytes by name, as Kubernetes mounts a Secret with `fsGroup`."""
        source = self.folder / path.replace("/", "_")
        source.mkdir(exist_ok=True)
        for name, content in files.items():
            (source / name).write_bytes(content)
            os.chown(source / name, 0, self.identity.fs_group or 0)
            (source / name).chmod(0o440)
        self.mounts[path] = (source, "ro")

    def mount_writable(self, path, source):
        """Mount a volume, which belongs to root, as Kubernetes does with `OnRootMismatch`."""
        source.mkdir(parents=True, exist_ok=True)
        if (group := self.identity.fs_group) not in (None, source.stat().st_gid):
            for entry in (source, *source.rglob("*")):
                os.chown(entry, -1, group)
                entry.chmod(entry.stat().st_mode | (0o2770 if entry.is_dir() else 0o660))
        self.mounts[path] = (source, "rw")

    def command(self, *arguments):
        """Return a command line that runs a program in this sandbox with the same process id."""
        visible = [*filter(os.path.exists, _SYSTEM_FOLDERS), sys.base_prefix, sys.prefix, ROOT]
        mounts = self.mounts | {str(path): (path, "ro") for path in visible}
        steps = [
            ("cd", self.folder),
            ("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "root"),
            ("mkdir", "root/etc", "root/dev", "root/proc"),
            ("ln", "-s", "/run/names/hosts", "root/etc/hosts"),
            ("sh", "-c", "echo 'hosts: files' > root/etc/nsswitch.conf"),
            ("mount", "--rbind", "/dev", "root/dev"),
            ("mount", "--rbind", "/proc", "root/proc"),
        ]
        for path, (source, access) in sorted(mounts.items()):
            steps.append(("mount", "--mkdir", "--bind", "-o", access, source, f"root{path}"))
        steps.append(("mount", "-o", "remount,ro,bind", "root"))
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        user, group, fs_group = self.identity
        as_user = ("chroot", f"--userspec={user}:{group}", f"--groups={fs_group or ''}", "root")
        steps.append(("exec", *as_user, "env", "--ignore-environment", *variables, *arguments))
        script = "\n".join(shlex.join(map(str, step)) for step in steps)
        return ["nsenter", f"--net=/run/netns/{self._name}", "unshare", "-m", "sh", "-ec", script]

    def run(self, *arguments):
        """Run a program, which must succeed, and return its output."""
        done = subprocess.run(self.command(*arguments), capture_output=True, text=True, timeout=120)
        assert 0 == done.returncode, done.stdout + done.stderr
        return done.stdout

    def close(self):
        _shell(f"ip link delete {self._name}; ip netns delete {self._name}")
