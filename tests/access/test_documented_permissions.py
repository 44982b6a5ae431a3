"""Performs each task in the manual with exactly the permissions that the manual lists for it."""

import itertools
import re
import shlex
from functools import partial

import pytest
import trio
from click.testing import CliRunner

from dledger_py.access import guard, permissions
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.refusals import Refusals
from dledger_py.admin import Admin, groups
from dledger_py.admin.access.applications import application_entries
from dledger_py.admin.messages.dead_letters import dead_letters, resend_dead_letter, resent_copies
from dledger_py.admin.requests.requester import ask, ask_name_server
from dledger_py.cli.main import cli
from dledger_py.client import AccessDenied, ResponseError, connect
from dledger_py.embedded import Options
from dledger_py.embedded.logs import diverted_logs
from dledger_py.embedded.threaded import ThreadedCluster
from dledger_py.remoting.commands.routing import DeleteTopicRoute
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.wire.codes import RequestCode
from tests.access import documented_tasks as tasks
from tests.access.documented_tasks import SECRET, Scene, commands, pages
from tests.console.conftest import patient_console  # noqa: F401
from tests.console.scenes import signed_in
from tests.console.visitor import open_console
from tests.docs.pages import read
from tests.polling import wait_until

pytestmark = pytest.mark.usefixtures("patient_console")

READ_TOPIC = commands(
    "consume {t} --stored",
    "admin printMsg -t {t}",
    "admin queryMsgByOffset -t {t} -i 0 -o 0",
    shows="hello",
)

TASKS = {
    "docs/guide/operations/access-control.md": {
        "Sending,": tasks.send,
        "Consuming": tasks.consume,
        "Querying": tasks.query_offsets,
        "Reading without": READ_TOPIC,
        "Reading dead": commands("admin deadLetters -g {g}", shows="hello"),
        "Resending": commands("admin resendDeadLetters -g {g} --all", shows="1 sent"),
        "Discarding": commands("admin discardDeadLetters -g {g} --all --force", shows="1 dead"),
        "Purging a": commands("admin purgeQueue -g {g} -t {t} --force", shows="dropped"),
        "Purging,": commands("admin purgeQueue -g {g} -t {t} --scheduled --force", shows="dropped"),
        "Deleting": tasks.delete_topic,
        "Resizing": commands("admin resizeTopic -t {t} -w 2 --route-wait 0", shows="is open with"),
        "Unsubscribing": tasks.unsubscribe,
        "Sending message traces": tasks.trace,
        "Monitoring": commands(
            "health", "admin topicList", "admin consumerProgress", "admin topicStatus -t {t}"
        ),
        "Managing": tasks.manage_users,
    },
    "docs/guide/applications/client.md": {
        "Sending": tasks.send,
        "Consuming": tasks.consume,
        "`pull`": tasks.pull,
        "`min_offset`": tasks.query_offsets,
        "`create_topic`": tasks.create_topic,
        "`reset_offset`": tasks.reset_offset,
        "`trace=True`": tasks.trace,
    },
    "docs/reference/monitoring.md": {
        "Viewing the overview": pages("/", "/consensus", "/topics"),
        "Listing consumer": pages("/groups", shows="Consumer groups"),
        "Listing and": pages("/group/jobs?group={g}&state=dead", shows="hello"),
        "Viewing a topic": pages(
            "/topic?name={t}", "/message?topic={t}&broker=broker-a&queue=0&offset=0", shows="hello"
        ),
        "Viewing a consumer": pages("/group?name={g}"),
        "Viewing a dead": pages("/topic/queue?{q}", "/message?{q}&offset=0", shows="hello"),
        "Creating": tasks.edit_topic,
        "Deleting": tasks.delete_topic_in_console,
        "Changing a group": tasks.edit_group,
        "Viewing users": pages("/users", "/user?name=root"),
        "Changing users": tasks.edit_user,
        "Sending": tasks.send_in_console,
        "Resending dead": tasks.resend,
        "Resending the dead letters of a lite": tasks.resend,
        "Discarding": tasks.discard_in_console,
        "Running": tasks.manage_jobs_in_console,
        "Resetting": tasks.reset_in_console,
        "Unsubscribing": tasks.unsubscribe_in_console,
        "Changing the leader": tasks.change_members,
    },
}
"""The tasks in each page's table of permissions, by the beginning of their row."""

ACTIONS = re.compile(r"((?:`[A-Z][a-z]+`(?:, | and | or )?)+) on ")
NUMBERS = itertools.count()


def rows_of(page):
    table = read(page).text.partition("| Required permissions |\n|---|---|\n")[2].partition("\n\n")
    return [line.strip("| ").split(" | ") for line in table[0].splitlines()]


def grants_in(text, scene):
    """Parse the first sentence of a text. Of several alternative actions, take the last."""
    resources = {
        r"(the|original|parent) topic": f"Topic:{scene.topic}*",
        r"the (consumer )?group": f"Group:{scene.group}*",
        r"the cluster": "Cluster:DefaultCluster",
        r"`RMQ_SYS_TRACE_TOPIC`": "Topic:RMQ_SYS_TRACE_TOPIC",
    }
    grants = {}
    _before, *parts = ACTIONS.split(re.sub(r"\]\(.*?\)", "", text).partition(". ")[0])
    for listed, objects in zip(parts[::2], parts[1::2], strict=True):
        actions = re.findall(r"`(\w+)`", listed)
        names = re.findall(r"`(\*|\w+:\S+)`", objects.replace("<group>", scene.group))
        names += [name for words, name in resources.items() if re.search(words, objects)]
        assert names, objects
        for name in names:
            grants.setdefault(name, []).extend(actions[-1:] if " or " in listed else actions)
    return grants


@pytest.fixture(autouse=True)
def servers_do_not_print():
    """Python 3.11 can crash if a thread prints while `CliRunner` replaces `sys.stdout`."""
    with diverted_logs():
        yield


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    key_file = tmp_path_factory.mktemp("permissions") / "key"
    ClusterKeys.create(key_file)
    settings = {"access.mode": "enforcing", "access.key_file": str(key_file)}
    with ThreadedCluster(Options(settings=settings)) as cluster:
        admin = Admin.with_cluster_key(cluster.address, key_file, timeout_s=30)
        trio.run(partial(admin.create_user, "root", SECRET, super_user=True))
        # No task may depend on these groups.
        for group in ("DEFAULT_CONSUMER", "TOOLS_CONSUMER"):
            trio.run(groups.update, admin, group, {"consume_enable": False})
        yield admin


def as_root(admin):
    return connect(admin.name_servers, access_key="root", secret_key=SECRET)


async def new_scene(admin, *, is_lite=False, names=None):
    number = next(NUMBERS)
    scene = Scene(admin, *names or (f"user{number}", f"topic{number}x", f"group{number}x"))
    kind, binding = "+message.type=LITE", f"+lite.bind.topic={scene.topic}"
    await admin.update_topic(
        scene.topic, read_queues=1, write_queues=1, attributes=kind if is_lite else ""
    )
    await groups.update(admin, scene.group, {}, attributes=binding if is_lite else "")
    await wait_for_route(admin, scene.topic)
    async with as_root(admin) as client:
        receipt = await client.send(scene.topic, b"hello", lite_topic="s" if is_lite else None)
    (address,) = await admin.masters(None, None)
    position = int(receipt.offset_message_id[-16:], 16)
    await ask(admin, address, SendBack(offset=position, group=scene.group, delay_level=-1))
    await wait_for_route(admin, f"%DLQ%{scene.group}")
    return scene


async def wait_for_route(admin, topic):
    async def is_routed():
        return topic in await admin.topic_list()

    await wait_until(is_routed, f"the name server lists {topic}")


async def grant(scene, grants):
    await scene.admin.create_user(scene.user, SECRET)
    for resource, actions in grants.items():
        await scene.admin.allow(scene.user, [resource], actions)
    await wait_for_policies(scene.admin)


async def wait_for_policies(admin):
    """Wait until the name server knows all earlier changes, which it receives in order."""
    name = f"marker{next(NUMBERS)}"
    await admin.create_user(name, SECRET)
    marker = Admin(admin.name_servers, 30, access_key=name, secret_key=SECRET)
    await wait_until(marker.cluster_routes, f"the name server knows {name}", retry_on=AccessDenied)


@pytest.mark.parametrize(
    ("page", "title", "text"),
    [
        pytest.param(page, *row, id=f"{page[5:]}: {row[0][:30]}")
        for page in TASKS
        for row in rows_of(page)
    ],
)
async def test_the_permissions_in_a_table_are_sufficient(admin, page, title, text):
    (task,) = (task for start, task in TASKS[page].items() if title.startswith(start))
    scene = await new_scene(admin, is_lite="lite group" in title)
    if title.startswith("Purging"):
        await groups.reset(admin, scene.group, scene.topic, at_ms=0)
    text = text.replace("The usual permissions", "`Get` on `Topic:%DLQ%<group>`")
    await grant(scene, grants_in(text, scene))
    with trio.fail_after(30):
        await task(scene)


def test_every_task_is_in_its_table():
    assert all(len(TASKS[page]) == len(rows_of(page)) for page in TASKS)


@pytest.mark.parametrize(
    ("page", "start", "task"),
    [
        ("docs/guide/applications/worker.md", "a worker needs", tasks.work),
        ("docs/reference/command-line.md", "`consume` needs", READ_TOPIC),
        ("docs/reference/command-line.md", "`health` command needs", commands("health")),
    ],
)
async def test_the_permissions_in_a_sentence_are_sufficient(admin, page, start, task):
    scene = await new_scene(admin)
    await grant(scene, grants_in(" ".join(read(page).text.split()).split(start)[1], scene))
    with trio.fail_after(30):
        await task(scene)


async def test_the_entries_of_add_user_suffice_for_an_application(admin, monkeypatch):
    other = await new_scene(admin)
    scene = await new_scene(admin, names=("till", "till-orders", "till-billing"))
    await admin.create_user("till", SECRET)
    await admin.set_entries(application_entries("till", ["till-*"]))
    await wait_for_policies(admin)
    refusals = []
    monkeypatch.setattr(Refusals, "log", lambda _, **refusal: refusals.append(refusal))

    await scene.run("admin resendDeadLetters -g {g} --all")
    await scene.run("admin discardDeadLetters -g {g} --all --force")
    with trio.fail_after(30):
        for task in (tasks.query_offsets, tasks.consume, tasks.create_topic, tasks.run_periodic):
            await task(scene)
    assert [] == refusals

    async with scene.connect() as client:
        for topic in (other.topic, f"%DLQ%{other.group}", "periodic-other", "other%celery"):
            with pytest.raises(AccessDenied):
                await client.create_topic(topic)


async def test_the_commands_on_the_teams_page_set_up_a_team(admin):
    other = await new_scene(admin)
    scene = await new_scene(admin, names=("shop", "shop-orders", "shop-billing"))
    *setup, (delegation,) = map(
        str.splitlines, read("docs/guide/operations/teams.md").blocks("console")
    )

    async def run(line):
        words = [*shlex.split(line)[2:], "-n", scene.address]
        env = {"DLEDGER_ACCESS_KEY": "root", "DLEDGER_SECRET_KEY": SECRET}
        result = await trio.to_thread.run_sync(partial(CliRunner().invoke, cli, words, env=env))
        assert 0 == result.exit_code, (line, result.output, result.exception)

    for line in itertools.chain(*setup):
        await run(line)
    await admin.update_user("shop", secret_key=SECRET)
    await wait_for_policies(admin)
    assert 2 == sum(quota.name == "shop" for quota in await admin.quotas())
    await scene.run("admin resendDeadLetters -g {g} --all")
    for task in (READ_TOPIC, tasks.consume, tasks.work, tasks.send):
        await task(scene)
    async with scene.connect() as client:
        with pytest.raises(AccessDenied):
            await client.pull(other.topic, 0, 0)

    await run(delegation)
    await wait_for_policies(admin)
    await commands(
        "admin updateTopic -t {t} -r 2 -w 2 --retention forever --force",
        "admin updateSubGroup -g {g} -r 3",
        "admin resetOffsetByTime -g {g} -t {t} -s now --force",
        "admin deleteSubGroup -g {g} -r true --force",
        "admin deleteTopic -t {t} --force",
    )(scene)
    assert not {scene.topic, f"%DLQ%{scene.group}"} & set(await admin.topic_list())


async def test_a_pull_without_a_group_counts_against_the_quota_of_its_user(admin):
    scene = await new_scene(admin)
    await grant(scene, {f"Topic:{scene.topic}": ["Get"]})
    await admin.set_quota("user", scene.user, direction="receive", bytes_per_second=1)
    async with scene.connect(timeout_s=2) as client:
        assert (await client.pull(scene.topic, 0, 0)).messages
        with pytest.raises(ResponseError, match="quota exceeded"):
            await client.pull(scene.topic, 0, 0, wait_s=1)


async def test_delete_on_a_topic_removes_only_its_route_in_the_users_cluster(admin):
    scene, other = await new_scene(admin), await new_scene(admin)
    await grant(scene, {f"Topic:{scene.topic}": ["Delete"]})
    team = Admin(scene.address, 30, **scene.keys)
    for topic, cluster in [
        (other.topic, "DefaultCluster"),
        (scene.topic, "B"),
        (scene.topic, None),
    ]:
        with pytest.raises(AccessDenied):
            await ask_name_server(team, DeleteTopicRoute(topic=topic, cluster_name=cluster))


async def test_a_deletion_that_is_partly_denied_reports_what_remains(admin, monkeypatch, caplog):
    scene = await new_scene(admin)
    await grant(scene, {name: ["All"] for name in (f"Topic:{scene.topic}", f"Group:{scene.group}")})
    team = Admin(scene.address, 30, **scene.keys)

    assert await groups.delete(team, scene.group, clean=True)
    assert f"was deleted, but not topic '%DLQ%{scene.group}'" in caplog.text
    monkeypatch.setattr(guard, "alternative_permission", lambda *_: None)  # As in release 0.8.0.
    assert await team.delete_topic(scene.topic, force=True)
    assert "was deleted, but its route may remain" in caplog.text


@pytest.mark.parametrize("is_lite", [False, True])
async def test_the_console_reports_a_denial_that_prevents_a_resend(admin, monkeypatch, is_lite):
    scene = await new_scene(admin, is_lite=is_lite)
    readable = {f"Topic:{name}": ["Get"] for name in (scene.topic, f"%DLQ%{scene.group}")}
    await grant(scene, readable | {f"Group:{scene.group}": ["Sub"]})
    async with open_console(scene.address) as port:
        visitor, path = await signed_in(port, scene.user), f"/group/resend?{scene.letters}&offset=0"
        if is_lite:
            page = await visitor.submit(path)
            assert (403, True) == (page.status, f"Pub on 'Topic:{scene.topic}'" in page.text)
        needs_get = permissions.RULES[RequestCode.QUERY_TOPICS_BY_CONSUMER]  # As in Apache's.
        monkeypatch.setitem(permissions.RULES, RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG, needs_get)
        page = await visitor.submit(path)
    assert (403 if is_lite else 303) == page.status, page.text
    assert is_lite == (f"Get on 'Group:{scene.group}'" in page.text)


async def test_an_admin_resends_dead_letters_with_its_own_credentials(admin):
    scene = await new_scene(admin)
    team = Admin(scene.address, 30, **scene.keys)
    with pytest.raises(AccessDenied):
        await team.resend_all_dead_letters(scene.group)

    assert 1 == (await admin.resend_all_dead_letters(scene.group)).sent


async def test_a_dead_letter_is_marked_as_resent_only_by_somebody_with_access_to_it(admin):
    scene, other = await new_scene(admin), await new_scene(admin)
    await grant(other, {f"Topic:{other.topic}": ["All"], f"Group:{other.group}": ["All"]})
    async with as_root(admin) as client, other.connect() as other_client:
        (letter,) = [letter async for letter in dead_letters(client, scene.group)]
        copies = [
            await resend_dead_letter(client, letter, scene.group, to) for to in (None, scene.topic)
        ]
        keys = {
            "RESEND_KEYS": (await client.pull(scene.topic, 0, 1))
            .messages[0]
            .properties["RESEND_KEYS"]
        }
        for topic in (other.topic, f"%RETRY%{other.group}"):
            for properties in (keys, keys | {"RESEND_PROOF": "a guess"}):
                await other_client.send(topic, letter.body, properties=properties, queue=0)
        words = keys["RESEND_KEYS"].split()  # Searches find a retry only by its ordinary keys.
        await client.send(scene.topic, b"fails in the group", keys=words, properties=keys)
        async with client.pop_consumer(scene.group, scene.topic) as messages:
            async for message in messages:
                if message.body != b"fails in the group":
                    message.ack()
                elif message.delivery_attempt == 1:
                    message.nack(retry_after=0)
                else:
                    break

    found = (await resent_copies(admin, letter.queue, [0])).by_offset[0]
    assert [copy.message_id for copy in copies] == [copy.message_id for copy in found]
