"""A rehearsal with `dledger cluster up --standby` and the `dledger site` commands."""

import json
import shlex

import pytest

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.cluster.attached import AttachedCluster
from dledger_py.cluster.state import read_state
from tests.polling import WaitTimedOut, block_until
from tests.runtime.certificates import settings_in

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.filterwarnings("ignore:subprocess .* is still running"),  # It is detached.
]


class Rehearsal:
    """Two sites with one node each, two broker groups, TLS and access control."""

    def __init__(self, dledger, folder, monkeypatch):
        self.dledger, self.data = dledger, folder / "cluster"
        keys, tls = ClusterKeys.create(folder / "key"), settings_in(folder)
        self.options = (
            "--detach --ports free --nodes 1 --groups 2 --set join_wait_ms=0 "
            f"--set access.mode=enforcing --set access.key_file={folder / 'key'} "
            f"--set tls.mode=enforcing --set tls.connect=true --set tls.ca={tls.ca} "
            f"--set tls.certificate={tls.certificate} --set tls.key={tls.key}"
        )
        monkeypatch.setenv("DLEDGER_ACCESS_KEY", SERVER_USER)
        monkeypatch.setenv("DLEDGER_SECRET_KEY", keys.server_secrets[0])
        monkeypatch.setenv("DLEDGER_TLS_CA", tls.ca)

    def run(self, line, code=0):
        if line.startswith("cluster"):
            target = "--data", str(self.data)
        else:
            target = "-n", read_state(self.data).name_servers
        result = self.dledger(*shlex.split(line), *target)
        assert code == result.code, result.err
        return result.err if code else result.out

    def json(self, line):
        return json.loads(self.run(f"{line} --json"))

    def states(self):
        return [row["state"] for row in self.json("site status")]

    def wait_states(self, *, main, west):
        seen = []

        def reached():
            seen.append(self.states())
            return [main, west] * 2 == seen[-1]

        try:
            block_until(reached, f"{main}, {west}", interval_s=0.2)
        except WaitTimedOut as error:
            error.add_note(f"The last states of main and west, for each group, were {seen[-1]}.")
            raise

    def check_voters(self, options, code=0):
        (west,) = read_state(self.data).named("namesrv-west")
        result = self.dledger("health", "-n", west.address, "--voters-at", *options.split())
        assert code == result.code, result.out

    def stable_addresses(self, *, main, west):
        """Wait until `cluster status`, whose timeout is short, shows leaders and these roles."""

        def addresses():
            result = self.dledger("cluster", "status", "--json", "--data", str(self.data))
            status = json.loads(result.out)
            roles = [server["role"] for server in status["servers"]]
            is_complete = (0, ["", main, "", west]) == (result.code, roles)
            return is_complete and {group["stable_address"] for group in status["groups"]}

        return block_until(addresses, f"{main}, {west}", interval_s=0.2)


@pytest.fixture
def sites(dledger, tmp_path, monkeypatch):
    sites = Rehearsal(dledger, tmp_path, monkeypatch)
    sites.run(f"cluster up --standby 1 {sites.options}")
    yield sites
    AttachedCluster.find(sites.data).down()


def test_a_local_cluster_rehearses_a_switch_a_promotion_and_the_way_back(sites):
    run = sites.run
    sites.wait_states(main="leader", west="standby")
    assert "broker-b: promoting west now would lose" in run("site status")
    table = sites.dledger("cluster", "status", "--data", str(sites.data)).out
    rows = [line.split()[:2] for line in table.splitlines()[1:5]]
    assert [["main", "namesrv"], ["main", "n0"], ["west", "namesrv-west"], ["west", "n1"]] == rows
    at_main = sites.stable_addresses(main="leader", west="standby")
    run("send Orders before")

    assert "broker-a: west is active, and n1 is the leader" in run("site switch west")
    run(f"admin brokerStatus -b {min(at_main)}")  # Clients may still have the old route.
    assert ["n0", "n0"] == [group["leader"] for group in sites.json("site switch main")]
    assert "dledger site switch west" in run("site promote west --accept-data-loss", code=1)

    assert "killed namesrv, n0" in run("cluster kill main")
    assert "main is not running" in run("cluster kill main", code=3)
    assert "--accept-data-loss" in run("site promote west", code=2)
    assert "west would be promoted with the log of n1" in run("site promote west --dry-run")
    sites.wait_states(main="down", west="standby")
    for site, code in (("west", 0), ("main", 1), ("wets", 1)):
        sites.check_voters(site, code)
    assert "west was promoted" in run("site promote west -b broker-b --accept-data-loss")
    outcomes = sites.json("site promote west --accept-data-loss")
    assert [True, False] == [group["promoted"] for group in outcomes]
    run("send Orders after")
    sites.check_voters("west --wait 60")

    run("cluster start main")
    sites.wait_states(main="superseded", west="leader")
    run("cluster down")
    run(f"cluster up --standby 1 {sites.options}")
    assert 4 == len(at_main | sites.stable_addresses(main="superseded", west="leader"))

    assert "dledger site export" in run("site rejoin main", code=2)
    assert "broker-b: n0 will copy the log" in run("site rejoin main --accept-data-loss")
    sites.wait_states(main="standby", west="leader")
    run("site switch main")
    assert ["after", "before"] == sorted(run("consume Orders --from first --stored").split())
    assert at_main == sites.stable_addresses(main="leader", west="standby")
