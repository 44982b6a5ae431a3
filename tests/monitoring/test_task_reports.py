"""What operators, and other users, see of the supervision trees of running servers."""

import pytest
from attrs import evolve
from structlog.testing import capture_logs

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.actors import Supervisor, crash_series
from dledger_py.admin import Admin
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import AccessDenied
from dledger_py.client.transport.connection import open_connection
from dledger_py.embedded import Options, open_cluster
from dledger_py.monitoring.task_reports import ERROR_CHARS_MAX, TASKS_MAX, list_tasks
from dledger_py.remoting.commands.tasks import GetTaskTree
from tests.actors.crashing import chores_of, crash
from tests.broker.waiting.processes import open_processes
from tests.console.scenes import MARKUP
from tests.console.visitor import Visitor, open_console
from tests.polling import PATIENCE_S, wait_until

PRIVATE = "the body of a message"


@pytest.fixture(autouse=True)
def _quick_restarts(monkeypatch):
    monkeypatch.setattr(crash_series, "FIRST_PAUSE_S", 0)
    with capture_logs():
        yield


async def everything_shown_to(admin):
    """Return the last errors in the trees, and the findings about chores."""
    errors = [task.last_error for tree in await admin.task_trees() for task in tree.tasks]
    findings = (await admin.health()).findings
    return list(filter(None, errors)), [f.text for f in findings if f.about == "chore"]


@pytest.mark.parametrize("mode", ["enforcing", "permissive"])
async def test_only_super_users_see_the_texts_of_errors(tmp_path, mode):
    ClusterKeys.create(key_file := tmp_path / "key")
    access = AccessSettings(mode=mode, key_file=str(key_file))
    async with open_processes(tmp_path, 1, access=access) as processes:
        await processes.found("n0")
        address = processes.name_server.config.listen
        root = Admin.with_cluster_key(address, key_file, timeout_s=PATIENCE_S)
        for user, resource in (("viewer", "Cluster:*"), ("app", "Topic:Orders")):
            await root.create_user(user, "a secret")
            await root.allow(user, [resource], ["Get"])
        viewer = Admin(address, PATIENCE_S, access_key="viewer", secret_key="a secret")
        await wait_until(viewer.task_trees, retry_on=AccessDenied)
        await crash(chores_of(processes["n0"].supervisor)["upkeep/housekeeping"], 3, PRIVATE)
        await crash(chores_of(processes.name_server.supervisor)["chores/key file"], 3, PRIVATE)

        await wait_until(lambda: has_both_findings(viewer))
        errors, findings = await everything_shown_to(viewer)
        assert ["RuntimeError"] * 2 == errors
        assert "'upkeep/housekeeping' keeps crashing on n0 of broker-a" in findings[0]
        assert f"'chores/key file' keeps crashing on name server {address}" in findings[1]
        assert PRIVATE not in str(findings)
        errors, findings = await everything_shown_to(root)
        assert [mode == "enforcing"] * 4 == [PRIVATE in text for text in errors + findings]
        if mode == "enforcing":
            app = Credentials("app", "a secret")
            for server in (processes["n0"].context.server, processes.name_server.server):
                async with open_connection(*server.addresses[0], credentials=app) as connection:
                    with pytest.raises(AccessDenied, match="no permission for Get"):
                        await connection.call(GetTaskTree(), timeout_s=PATIENCE_S)


async def has_both_findings(admin):
    return 2 == len((await everything_shown_to(admin))[1])


def test_a_report_is_bounded_and_an_error_has_one_line():
    leaf = evolve(Supervisor("task", ()).tree(), last_error="<secret\u2028\ud800" + "x" * 10_000)
    tree = evolve(leaf, children=(leaf,) * 10_000)
    tasks = list_tasks(tree, with_error_texts=True).tasks

    assert (TASKS_MAX, ERROR_CHARS_MAX) == (len(tasks), len(tasks[0].last_error))
    assert tasks[0].last_error.startswith("<secret  x")
    assert "an exception" == list_tasks(tree, with_error_texts=False).tasks[0].last_error


async def test_the_console_opens_the_failing_server_and_escapes_its_error():
    async with open_cluster(Options()) as cluster, open_console(cluster.address) as port:
        await crash(chores_of(cluster.name_server.supervisor)["chores/broker expiry"], 3, MARKUP)
        visitor = Visitor(port)
        page = await visitor.wait_for("/servers", "Tasks of name server")
        await visitor.wait_for("/servers?server=n0+of+broker-a", "housekeeping")
        overview = await visitor.wait_for("/", "'chores/broker expiry' keeps crashing")
        await visitor.wait_for("/", "but a server's task keeps crashing")

    assert "(failing)" in page.text
    assert repr(RuntimeError(MARKUP)) in page.text
    assert b"<i>" not in page.body + overview.body
