"""Tests of `dledger access` against two broker groups that enforce access control and TLS."""

import io
import json
import sys
import tomllib
from contextlib import closing
from pathlib import Path

import anyio
import pytest
import trustme
from anyio.from_thread import start_blocking_portal

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin.requests.all_groups import GroupEndpoint
from dledger_py.authority import Authority
from dledger_py.client import Unreachable, connect
from dledger_py.client.shared import SharedClient
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.access import CreateUser
from dledger_py.remoting.secret_files import create_secret_file
from dledger_py.values.cluster_urls import ClusterUrl
from tests.transactional import TRANSACTIONAL


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder, ca = tmp_path_factory.mktemp("access"), trustme.CA()
    ClusterKeys.create(folder / "key")
    ca.cert_pem.write_to_path(folder / "ca")
    pem = ca.issue_cert("127.0.0.1").private_key_and_cert_chain_pem
    create_secret_file(folder / "pem", pem.bytes().decode())
    files = {"access.key_file": "key", "tls.ca": "ca", "tls.certificate": "pem", "tls.key": "pem"}
    settings = {name: str(folder / file) for name, file in files.items()}
    settings |= {"access.mode": "enforcing", "tls.mode": "enforcing", "tls.connect": "true"}
    cluster = LocalCluster(folder / "data", nodes=1, groups=2, settings=settings)
    with (
        start_blocking_portal("trio") as portal,
        portal.wrap_async_context_manager(cluster.running()),
    ):
        portal.call(cluster.wait_leaders)
        yield cluster


@pytest.fixture
def access(dledger, cluster, monkeypatch, tmp_path):
    """Return a function that runs a command with the cluster key and checks its exit code."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DLEDGER_NAMESRV", cluster.namesrv_address)
    monkeypatch.setenv("DLEDGER_TLS_CA", cluster.settings["tls.ca"])

    def run(line, code=0, stdin=b""):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        ended = dledger("access", *line.split(), "--key-file", cluster.settings["access.key_file"])
        assert ended.code == code, ended
        return ended

    return run


def user(access, name):
    return next(
        (account for account in json.loads(access("users --json").out) if account["name"] == name),
        None,
    )


def test_init_prints_the_secret_once_and_replaces_it_only_on_request(access, dledger):
    url = ClusterUrl.parse(access("init --save old").out)
    assert url.secret == tomllib.loads(Path("old").read_text())["secret_key"]
    assert "--replace" in access("init", 1).err
    assert access("init --replace --save old", 1).out == ""
    assert dledger("health", "--serving", "--credentials-file", "old").code == 0
    access("update-user admin --disable --normal")
    access("init --replace --save new")
    assert dledger("admin", "clusterList", "--credentials-file", "new").code == 0
    assert "access denied" in dledger("health", "--credentials-file", "old").err


def test_policies_determine_which_commands_are_allowed(access, dledger):
    assert access("add-user shop --secret-stdin --save shop", stdin=b"hunter2\r\n").out == ""
    assert tomllib.loads(Path("shop").read_text())["secret_key"] == "hunter2"
    send = ("send", "sales", "x", "--credentials-file", "shop")
    access("allow shop topic:s* --actions sub")
    assert "replaced: shop may Sub" in access("allow shop Topic:s* --actions Pub,Create").err
    access("allow shop * --actions All --source-ips=", 2)
    access("deny shop Topic:sales --actions All")
    assert "access denied" in dledger(*send).err
    access("revoke shop Topic:sale", 1)
    assert "also allowed Pub,Create on Topic:sales" in access("revoke shop Topic:sales", 1).err
    access("revoke shop Topic:sales --force")
    assert dledger(*send).code == 0
    assert "access denied" in dledger("consume", "sales", "--credentials-file", "shop").err
    access("delete-user shop")
    access("delete-user shop", 1)
    assert access("update-user shop --new-secret --save unused", 1).out == ""
    assert not Path("unused").exists()


def test_a_second_denial_keeps_the_first(access, dledger):
    url = access("add-user clerk --allow clerk-*").out.strip()
    access("deny clerk Topic:clerk-pay --actions Sub,Get")
    assert "may not Sub,Get,Pub" in access("deny clerk Topic:clerk-pay --actions Pub").out
    assert "--force" in access("allow clerk Topic:clerk-pay --actions Pub", 1).err
    assert "access denied" in dledger("consume", "clerk-pay", "--stored", "-n", url).err


def test_a_secret_is_rotated_while_a_client_uses_the_old_one(access, dledger):
    (old,) = access("add-user till --allow till-* --allow receipts").out.splitlines()
    with closing(SharedClient(old, backend="asyncio")) as running:
        running.send("till-sales", b"x")
        (new,) = access("rotate-secret till").out.splitlines()
        assert 2 == user(access, "till")["secrets"]
        assert "already has two" in access("rotate-secret till", 1).err
        assert dledger("send", "receipts", "x", "-n", new).code == 0
        assert "127.0.0.1 still use" in access("rotate-secret till --finish", 1).err
        running.send("till-sales", b"x")
    access("rotate-secret till --finish --force")
    assert 1 == user(access, "till")["secrets"]
    assert [False, True] == [
        dledger("send", "receipts", "x", "-n", url).code == 0 for url in (old, new)
    ]


def test_apaches_clients_get_settings_in_their_own_form(access, cluster):
    port = cluster.namesrv_address.rpartition(":")[2]
    java = access("add-user jvm --client java").out
    assert f'setNamesrvAddr("127.0.0.1:{port}")' in java
    assert "-Dtls.client.trustCertPath" in java
    assert '"jvm", "SECRET"' in access("client-settings jvm --client grpc").out
    assert access("ca").out.startswith("-----BEGIN CERTIFICATE-----")
    go = access(f"client-settings jvm --client go -n localhost:{port}").out
    assert (f'{{"http://localhost:{port}"}}' in go, "tls.plain_text_from" in go) == (True, True)


def test_a_partial_failure_is_reported_and_a_rerun_completes_the_change(access, monkeypatch):
    ask = GroupEndpoint.ask

    async def failing(group, request, body=b""):
        if group.name == "broker-b" and isinstance(request, CreateUser):
            raise Unreachable(group.addresses[0], "down")
        return await ask(group, request, body)

    with monkeypatch.context() as patch:
        patch.setattr(GroupEndpoint, "ask", failing)
        ended = access("add-user half", 4)
        document = json.loads(access("add-user half --replace --json", 4).out)
    assert (None, True) == (document["brokerGroups"], "secretKey" in document)
    assert "applied only in broker-a; failed in broker-b" in ended.err
    assert "DLEDGER_URL=" in ended.out
    assert user(access, "half")["missingIn"] == ["broker-b"]
    access("add-user half --replace")
    assert user(access, "half")["missingIn"] == []


def test_every_change_prints_one_json_document(access, dledger):
    def run(line, stdin=b""):
        return json.loads(access(f"{line} --json", stdin=stdin).out)

    applied = {"brokerGroups": ["broker-a", "broker-b"]}
    result = {"user": "script", **applied}
    assert {"file": "key"} == json.loads(dledger("access", "keygen", "key", "--json").out)
    created = run("add-user script --save script.toml")
    secret = tomllib.loads(Path("script.toml").read_text())["secret_key"]
    assert secret == ClusterUrl.parse(created.pop("url")).secret
    assert {**result, "secretKey": secret, "credentialsFile": "script.toml"} == created
    assert result == run("update-user script --disable")
    assert result == run("update-user script --secret-stdin", b"chosen-secret")
    assert "secretKey" in run("init script --replace")
    allowed = run("allow script Topic:a --actions Pub")
    denied = run("deny script Topic:a --actions Pub")
    assert ("Allow", allowed["entries"]) == (allowed["entries"][0]["decision"], denied["replaced"])
    assert {"removed": denied["entries"], **applied} == run("revoke script Topic:a")
    Path("acl").write_text("accounts:\n- {accessKey: script, secretKey: chosen-secret}\n")
    assert [{"name": "script", "type": "Normal"}] == run("import acl --replace")["users"]
    assert result == run("delete-user script")


def test_import_applies_a_valid_file_completely_or_changes_nothing(access, cluster):
    text = "accounts:\n- {accessKey: old, secretKey: 01234567, topicPerms: [legacy=PUB]}\n"
    Path("good").write_text(text)
    Path("bad").write_text(text + "- {accessKey: no name, secretKey: x}")
    access("import bad", 2)
    assert "Topic:legacy" in access("import good --dry-run").out
    assert user(access, "old") is None
    assert "01234567" not in repr(access("import good"))
    access("allow old Topic:stale --actions Pub")
    access("import good", 1)
    access("deny old Topic:legacy --actions Pub")
    assert "also allowed Pub on Topic:legacy" in access("import good --replace", 1).err
    access("import good --replace --force")
    assert "stale" not in access("policies old").out
    with closing(
        SharedClient(
            cluster.namesrv_address, access_key="old", secret_key="01234567", backend="asyncio"
        )
    ) as mq:
        mq.send("legacy", b"x")


async def test_pub_and_sub_suffice_for_transactions_ordering_pop_and_replies(cluster):
    admin = cluster.admin()
    for name, resources in (("Pub", ["Topic:t"]), ("Sub", ["Topic:t", "Group:g*"])):
        await admin.create_user(name, "s")
        await admin.allow(name, resources, [name])
    await admin.update_topic("t", read_queues=1, write_queues=1)
    options = {"secret_key": "s", "tls": cluster.settings["tls.ca"], "timeout_s": 30}
    async with (
        connect(cluster.namesrv_address, access_key="Pub", **TRANSACTIONAL, **options) as producer,
        connect(cluster.namesrv_address, access_key="Sub", **options) as mq,
    ):
        async with producer.transaction("t", b"x"):
            pass
        async with mq.pop_consumer("g1", "t") as messages:
            (await anext(messages)).ack()
        async with mq.consumer("g2", "t", from_="first", ordered=True) as messages:
            (await anext(messages)).reject()
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(producer.request, "t", b"?")
                await (await anext(messages)).reply(b"!")


def test_a_url_names_the_clusters_ca_that_was_given_as_a_file(dledger, cluster, tmp_path):
    authorities = [Authority("old"), Authority("new")]
    (tmp_path / "own").write_text("".join(authority.certificate for authority in authorities))

    def settings(ca_file):
        options = ("-n", cluster.namesrv_address, "--tls-ca", str(ca_file), "--json")
        ended = dledger("access", "client-settings", "shop", *options)
        return ClusterUrl.parse(json.loads(ended.out)["settings"]).authorities, ended.err

    assert (tuple(ca.identifier for ca in authorities), "") == settings(tmp_path / "own")
    identifiers, note = settings(cluster.settings["tls.ca"])
    assert () == identifiers
    assert "set DLEDGER_TLS_CA to its path" in note
