"""Tests a rolling upgrade with access control from the last release without the members' proof."""

import json

import pytest
import trio

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.broker.state.feature_level import MEMBER_PROOF
from dledger_py.client import connect
from dledger_py.cluster.layout import node_names
from dledger_py.cluster.local import LocalCluster
from dledger_py.ledger.peers.member_proof import FILE_NAME
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.secret_files import create_secret_file
from tests.e2e.feature_levels import wait_level
from tests.polling import wait_until
from tests.released.sources import extract_sources
from tests.released.switchable_broker import release_link
from tests.released.test_rolling_upgrade import (
    DEADLINE_S,
    MODULES,
    _upgraded_members_start_directly,  # noqa: F401 - a fixture
    make_leader,
    upgrade,
)

pytestmark = pytest.mark.e2e

BEFORE_PROOFS = "9c6fc658"  # Release 0.11.0.


async def requires_proof(cluster, node):
    reply = await cluster.admin().ask(cluster.members[node].address, GetBrokerRuntime())
    return json.loads(reply.body)["table"]["membersProveKey"] == "true"


@pytest.mark.sampled(1)
async def test_members_require_the_proof_once_the_last_one_is_upgraded(tmp_path) -> None:
    extract_sources(BEFORE_PROOFS, tmp_path / "old")
    links = {node: release_link(tmp_path / f"{node}.toml") for node in node_names(3)}
    for link in links.values():
        link.symlink_to(tmp_path / "old")
    keys = ClusterKeys((b"k" * 32,))
    create_secret_file(tmp_path / "key", "k" * 32)
    settings = {"access.mode": "enforcing", "access.key_file": str(tmp_path / "key")}
    account = {"access_key": SERVER_USER, "secret_key": keys.server_secrets[0]}
    with trio.fail_after(DEADLINE_S):
        async with (
            LocalCluster(tmp_path, modules=MODULES, settings=settings).running() as cluster,
            connect(cluster.namesrv_address, timeout_s=30, **account) as mq,
        ):
            await wait_level(cluster, MEMBER_PROOF - 1)
            for node in ("n0", "n1"):
                await upgrade(cluster, node)
                await make_leader(cluster, node)
                await mq.send("Orders", b"with a new leader")
                assert not await requires_proof(cluster, node)

            # The next send needs the new member to follow one that has been rolled back.
            await cluster.stop("n0")
            links["n0"].symlink_to(tmp_path / "old")
            await cluster.start("n0")
            await make_leader(cluster, "n0")
            await cluster.stop("n2")
            await mq.send("Orders", b"with an old leader")

            await upgrade(cluster, "n2")
            await upgrade(cluster, "n0")
            await wait_level(cluster, MEMBER_PROOF)
            assert all([await requires_proof(cluster, node) for node in links])
            await wait_until(lambda: len(list(tmp_path.rglob(FILE_NAME))) == 3)
            await mq.send("Orders", b"with proofs")
