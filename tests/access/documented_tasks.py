"""The tasks for which the manual lists permissions. Each function performs one as a given user."""

from datetime import UTC, datetime, timedelta
from functools import partial

import trio
from attrs import frozen
from click.testing import CliRunner

from dledger_py.admin import Admin, groups, jobs
from dledger_py.cli.main import cli
from dledger_py.client import Message, NoRoute, connect
from dledger_py.worker import Reject, Worker
from tests.console.scenes import signed_in
from tests.console.visitor import change, confirm, open_console
from tests.polling import wait_until
from tests.transactional import TRANSACTIONAL

SECRET = "a secret"


@frozen
class Scene:
    """A user, and a topic whose only message is a dead letter of a consumer group."""

    admin: Admin
    user: str
    topic: str
    group: str

    @property
    def address(self):
        return self.admin.name_servers[0]

    @property
    def keys(self):
        return {"access_key": self.user, "secret_key": SECRET}

    @property
    def letters(self):
        return f"topic=%25DLQ%25{self.group}&broker=broker-a&queue=0"

    def connect(self, **options):
        return connect(self.address, **self.keys, **options)

    async def run(self, line):
        """Run a `dledger` command as the user, and return its output."""
        env = {f"DLEDGER_{name.upper()}": value for name, value in self.keys.items()}
        words = [*line.format(t=self.topic, g=self.group).split(), "-n", self.address]
        result = await trio.to_thread.run_sync(partial(CliRunner().invoke, cli, words, env=env))
        assert 0 == result.exit_code, (result.output, result.exception)
        return result.output

    async def count(self, topic):
        try:
            return sum(queue.messages for queue in await self.admin.topic_status(topic))
        except NoRoute:
            return 0


def commands(*lines, shows=""):
    async def task(scene):
        for line in lines:
            assert shows in await scene.run(line)

    return task


def in_console(steps):
    async def task(scene):
        async with open_console(scene.address) as port:
            await steps(scene, await signed_in(port, scene.user))

    return task


def pages(*paths, shows=""):
    @in_console
    async def task(scene, visitor):
        for path in paths:
            page = await visitor.get(path.format(t=scene.topic, g=scene.group, q=scene.letters))
            assert (200, True) == (page.status, shows in page.text), (path, page.text)

    return task


def is_saved(page):
    assert 303 == page.status, page.text


async def send(scene):
    async with scene.connect(**TRANSACTIONAL) as client:
        await client.send(f"{scene.topic}-new", b"creates the topic")
        async with client.transaction(scene.topic, b"committed"):
            pass
        await client.recall(await client.send(scene.topic, b"later", delay=timedelta(hours=1)))


async def consume(scene):
    async with scene.connect() as client:
        await client.commit_offset(scene.group, scene.topic, 0, 0)
        assert (await client.pull(scene.topic, 0, 0, group=scene.group)).messages
        async with client.consumer(scene.group, scene.topic, from_="first") as messages:
            (await anext(messages)).nack()
        async with client.pop_consumer(f"{scene.group}-pop", scene.topic) as messages:
            (await anext(messages)).nack(retry_after=0)
            (await anext(messages)).ack()


async def work(scene):
    app = Worker()

    @app.handler(scene.topic, group=f"{scene.group}-worker", attempts=2, backoff=[0])
    async def handle(body: bytes, message: Message) -> None:
        raise ValueError("once more") if message.delivery_attempt == 1 else Reject("enough")

    async with app.running(scene.address, **scene.keys):
        await wait_until(partial(scene.count, f"%DLQ%{scene.group}-worker"), "a dead letter")


async def run_periodic(scene):
    app, has_run = Worker(), trio.Event()

    @app.periodic(f"{scene.user}-report", every=1)
    async def report() -> None:
        has_run.set()

    async with app.running(scene.address, **scene.keys):
        await has_run.wait()


async def query_offsets(scene):
    async with scene.connect() as client:
        assert 0 == await client.min_offset(scene.topic, 0)
        assert 1 == await client.max_offset(scene.topic, 0)
        assert 1 == await client.search_offset(scene.topic, 0, datetime.now(UTC) + timedelta(1))


async def pull(scene):
    async with scene.connect() as client:
        assert (await client.pull(scene.topic, 0, 0)).messages


async def create_topic(scene):
    async with scene.connect() as client:
        await client.create_topic(f"{scene.topic}-new", queues=3, message_type="PRIORITY")
    assert 3 == len(await scene.admin.topic_status(f"{scene.topic}-new"))


async def reset_offset(scene):
    async with scene.connect() as client:
        assert [1] == [
            *(await client.reset_offset(scene.group, scene.topic, "last", force=True)).values()
        ]


async def trace(scene):
    async with scene.connect() as client:
        await client.send("RMQ_SYS_TRACE_TOPIC", b"a trace")


async def delete_topic(scene):
    assert "route may remain" not in await scene.run("admin deleteTopic -t {t} --force")
    assert scene.topic not in await scene.admin.topic_list()


async def manage_users(scene):
    admin = Admin(scene.address, 30, **scene.keys)
    await admin.create_user(f"{scene.user}-new", SECRET)
    await admin.allow(f"{scene.user}-new", ["Topic:x"], ["Pub"])
    await admin.delete_user(f"{scene.user}-new")


@in_console
async def edit_topic(scene, visitor):
    is_saved(await change(visitor, "/topic/create", name=f"{scene.topic}-new"))
    is_saved(await change(visitor, "/topic/settings", name=scene.topic, retention="30d"))


@in_console
async def delete_topic_in_console(scene, visitor):
    page = await visitor.get(f"/topic/delete?name={scene.topic}")
    is_saved(await confirm(visitor, "/topic/delete", page))
    assert scene.topic not in await scene.admin.topic_list()


@in_console
async def edit_group(scene, visitor):
    is_saved(await change(visitor, "/group/settings", name=scene.group, retryMaxTimes=3))
    path = f"/group/attributes?group={scene.group}"
    is_saved(await visitor.submit(path, **{"priority.factor": "80"}))


@in_console
async def edit_user(scene, visitor):
    name = f"{scene.user}-new"
    assert "Secret key" in (await change(visitor, "/user/create", name=name)).text
    is_saved(await change(visitor, "/user/policy", name=name, resource="Topic:x", actions="Get"))
    is_saved(await visitor.submit(f"/user/quotas?name={name}"))


@in_console
async def send_in_console(scene, visitor):
    is_saved(await visitor.submit(f"/topic/send?topic={scene.topic}", topic=scene.topic, body="x"))


@in_console
async def resend(scene, visitor):
    is_saved(await visitor.submit(f"/group/resend?{scene.letters}&offset=0"))
    await visitor.wait_for(f"/topic/queue?{scene.letters}", "Resent broker-a")


@in_console
async def discard_in_console(scene, visitor):
    is_saved(await visitor.submit(f"/group/discard?group={scene.group}&id=broker-a:d0.0"))


@in_console
async def manage_jobs_in_console(scene, visitor):
    root = {"access_key": "root", "secret_key": SECRET}
    async with connect(scene.address, **root) as client:
        await client.send(scene.topic, b"second")
        async with client.pop_consumer(scene.group, scene.topic, from_="first") as consumer:
            for _ in range(2):
                (await anext(consumer)).nack(retry_after=3600)
    page = await jobs.list_jobs(scene.admin, scene.group, "retrying")
    for action, job in zip(("run", "cancel"), page.jobs, strict=True):
        is_saved(await visitor.submit(f"/group/{action}?group={scene.group}&id={job.id}"))
    is_saved(await change(visitor, "/group/purge", group=scene.group, topic=scene.topic))


@in_console
async def reset_in_console(scene, visitor):
    is_saved(await visitor.submit(f"/group/reset?group={scene.group}&topic={scene.topic}&to=end"))


async def unsubscribe(scene):
    await groups.reset(scene.admin, scene.group, scene.topic, at_ms=0)
    await commands("admin unsubscribeGroup -g {g} -t {t} --force", shows="unsubscribed")(scene)


@in_console
async def unsubscribe_in_console(scene, visitor):
    path = f"/group/unsubscribe?group={scene.group}&topic={scene.topic}"
    assert "loses its offsets" in (await visitor.get(path)).text
    is_saved(await visitor.submit(path))


@in_console
async def change_members(scene, visitor):
    """The cluster has one member, so the only possible change is a transfer to the leader."""
    token = (await visitor.get(f"/topic/send?topic={scene.topic}")).fields
    is_saved(
        await visitor.post("/consensus/transfer", token | {"broker": "broker-a", "node": "n0"})
    )
