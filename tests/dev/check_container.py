"""`make suite NAME=container`: checks the image, and clients in other network namespaces."""

import os
import subprocess
from contextlib import ExitStack

import pytest

from tests.dev.running import DLEDGER, WAIT_S, dev, running, wait_line

OPEN = ("--host", "0.0.0.0", "--set", "access.mode=disabled")


def run(*command):
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=WAIT_S)
    return done.stdout.strip()


@pytest.fixture
def machines():
    """Yield the command prefixes that run a program on machine 0, 1 or 2.

    Machine N can reach only machine 0, at 10.0.N.1.
    """
    with ExitStack() as stack:
        pids = []
        for _ in range(3):
            script = "ip link set lo up && echo up && exec sleep infinity"
            holder = stack.enter_context(running("unshare", "--net", "sh", "-c", script))
            wait_line(holder, "up")
            pids.append(str(holder.pid))
        on = [("nsenter", "--net", "--target", pid) for pid in pids]
        for n in (1, 2):
            run(*on[0], *f"ip link add to{n} type veth peer name to0 netns {pids[n]}".split())
            for machine, link, last in ((on[0], f"to{n}", 1), (on[n], "to0", 2)):
                run(*machine, *f"ip address add 10.0.{n}.{last}/24 dev {link}".split())
                run(*machine, *f"ip link set {link} up".split())
        yield on


def check_all_send_and_consume(machines, topic):
    places = list(zip(machines, ("127.0.0.1:9876", "10.0.1.1:9876", "10.0.2.1:9876"), strict=True))
    for machine, address in places:
        run(*machine, *DLEDGER, "send", topic, address, "-n", address)
    for number, (machine, address) in enumerate(places):
        consume = f"consume {topic} -g g{number} -c 3 --from first -n {address}"
        assert 3 == len(set(run(*machine, *DLEDGER, *consume.split()).split()))


def test_clients_in_each_network_get_reachable_addresses(machines):
    with dev(*OPEN, "--nodes", "3", program=(*machines[0], *DLEDGER)):
        for node in ("n1", "n2"):
            run(*machines[1], *DLEDGER, "admin", "transferLeader", "-t", node, "-n10.0.1.1:9876")
            check_all_send_and_consume(machines, node)
        run(*machines[2], *DLEDGER, "health", "-n10.0.2.1:9876")


def test_an_advertised_host_is_used_only_for_external_clients(machines):
    with dev(*OPEN, "--advertise", "10.9.9.9", program=(*machines[0], *DLEDGER)):
        run(*machines[0], *DLEDGER, "send", "T", "x", "-n127.0.0.1:9876")
        route = run(*machines[1], *DLEDGER, "admin", "topicRoute", "-tT", "-n10.0.1.1:9876")
        assert "10.9.9.9:10911" in route


@pytest.mark.parametrize("user", [None, 1000680000], ids=["own user", "assigned user"])
def test_the_image_runs_without_root(machines, user):
    as_user = (f"--user={user}:0",) if user else ()
    container = run("buildah", "from", "--pull-never", os.environ["IMAGE"])
    inside = (*machines[0], "buildah", "run", "--isolation", "chroot", *as_user, container, "--")
    try:
        assert str(user or 10001) == run(*inside, "id", "-u")
        refused = subprocess.run((*inside, "dledger", "dev", *OPEN[:2]), timeout=WAIT_S)
        assert 78 == refused.returncode
        with dev(*OPEN, "--data", "/data", program=(*inside, "dledger")) as addresses:
            check_all_send_and_consume(machines, "T")
            for page in ("console", "metrics"):
                assert "broker-a" in run(*machines[0], "curl", "-fsS", addresses[page])
    finally:
        run("buildah", "rm", container)
