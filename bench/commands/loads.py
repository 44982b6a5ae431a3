"""The loads of `commands`. Each function prepares its data, and returns the action to time."""

import secrets
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final, Literal

from attrs import frozen

from bench.commands.scene import BODY, TASKS, Scene
from bench.errors import LoadFailed
from dledger_py.admin.requests.requester import map_concurrently

type Action = Callable[[], Awaitable[object]]
type Preparation = Callable[[Scene, int], Awaitable[Action]]
type Data = Callable[[Scene, int], Awaitable[str]]


@frozen
class Load:
    """One use of an interface."""

    title: str
    size: int
    """The usual number of `unit`."""
    unit: str
    prepare: Preparation
    needs_users: bool = False
    """Whether the load runs only on the secure cluster."""


def command(
    line: str, data: Data, *, is_new: bool = False, lists: bool = False, as_program: bool = False
) -> Preparation:
    """Run a command line, in which `{0}` is the name of the data and `{1}` its size.

    A command that changes the data needs *is_new*. One that *lists* it prints a line for each item.
    """

    async def prepare(scene: Scene, size: int) -> Action:
        name = await (data(scene, size) if is_new else scene.shared(data, size))
        run = scene.program if as_program else scene.command
        return partial(run, line.format(name, size), lines=size if lists else 1)

    return prepare


def page(path: str, data: Data, *, submit: bool = False) -> Preparation:
    """Load a page of the console. With *submit*, also confirm the change that it previews."""

    async def prepare(scene: Scene, size: int) -> Action:
        name = await (data(scene, size) if submit else scene.shared(data, size))
        console = await scene.console()
        return partial(console.submit if submit else console.get, path.format(name))

    return prepare


def each[T](items: Iterable[T], call: Callable[[T], Awaitable[object]]) -> Action:
    """Make the calls in turn, as a script would."""

    async def action() -> None:
        for item in items:
            await call(item)

    return action


def send_lines(options: str) -> Preparation:
    async def prepare(scene: Scene, size: int) -> Action:
        line = f"send {await scene.queue()} --lines {options}"
        return partial(scene.command, line, stdin=(BODY + b"\n") * size)

    return prepare


async def consume_in_group(scene: Scene, size: int) -> Action:
    line = f"consume {await scene.shared(Scene.messages, size)} -g {scene.new_name()} -c {size}"
    return partial(scene.command, line, lines=size)


async def manage_topics(scene: Scene, size: int) -> Action:
    names = [scene.new_name() for _ in range(size)]
    steps = each(names, scene.admin.update_topic), each(names, scene.admin.delete_topic)
    return each(steps, lambda step: step())


async def manage_groups(scene: Scene, size: int) -> Action:
    names, admin = [scene.new_name() for _ in range(size)], scene.admin
    steps = each(names, admin.update_consumer_group), each(names, admin.delete_consumer_group)
    return each(steps, lambda step: step())


async def add_user(scene: Scene, name: str) -> None:
    await scene.admin.create_user(name, secrets.token_urlsafe())
    await scene.admin.allow(name, [f"Topic:{name}"], ["Pub", "Sub"])


async def add_users(scene: Scene, size: int) -> Action:
    return each([scene.new_name() for _ in range(size)], partial(add_user, scene))


async def users(scene: Scene, size: int) -> str:
    await map_concurrently([scene.new_name() for _ in range(size)], partial(add_user, scene))
    return ""


async def import_definitions(scene: Scene, size: int) -> Action:
    """Export some queues, and import them under other names."""
    prefix, path = await scene.shared(Scene.queues, size), scene.folder / "definitions"
    if not path.exists():
        await scene.command(f"export {path}", lines=0)
    text = path.read_text().replace(f"{prefix}-", f"{scene.new_name()}-")
    return partial(scene.command, "import - --force", stdin=text.encode())


async def job_ids(scene: Scene, group: str, state: Literal["scheduled", "dead"]) -> list[str]:
    ids, cursor = list[str](), None
    while True:
        jobs = await scene.admin.list_jobs(group, state, cursor=cursor)
        ids += (job.id for job in jobs.jobs)
        if (cursor := jobs.cursor) is None:
            return ids


def list_jobs(data: Data, state: Literal["scheduled", "dead"]) -> Preparation:
    async def prepare(scene: Scene, size: int) -> Action:
        return partial(job_ids, scene, await scene.shared(data, size), state)

    return prepare


async def end_waits(scene: Scene, size: int) -> Action:
    group = await scene.scheduled(size)
    if len(ids := await job_ids(scene, group, "scheduled")) != size:
        raise LoadFailed(f"{len(ids):,} scheduled jobs were listed (expected {size:,})")
    calls = scene.admin.run_job, scene.admin.cancel_job
    return each(enumerate(ids), lambda job: calls[job[0] % 2](group, job[1]))


async def query_by_id(scene: Scene, size: int) -> Action:
    topic = await scene.shared(Scene.messages, size)
    receipt = await scene.client.send(topic, BODY)
    return partial(scene.command, f"admin queryMsgById -t {topic} -i {receipt.message_id}")


CONSUME: Final = "consume {0} --stored"

_QUEUES: Final = 200, "topics and groups"
_MESSAGES: Final = 10_000, "messages"
_LETTERS: Final = 500, "dead letters"
_PAGE_OF_LETTERS: Final = 50, "dead letters"

# fmt: off
LOADS: Final = {
    "resend": Load("The program `resendDeadLetters --all`", *_LETTERS, command(
        "admin resendDeadLetters -g {0} --all", Scene.dead_letters,
        is_new=True, lists=True, as_program=True)),
    "consume": Load("The program `consume --stored`", *_MESSAGES, command(
        CONSUME, Scene.messages, lists=True, as_program=True)),
    "progress": Load("The program `consumerProgress`", *_QUEUES, command(
        "admin consumerProgress", Scene.queues, lists=True, as_program=True)),
    "health": Load("The program `health`", *_QUEUES, command(
        "health", Scene.queues, as_program=True)),
    "consume-group": Load("`consume -g`", 500, "messages", consume_in_group),
    "send": Load("`send --lines`", 500, "lines", send_lines("")),
    "send-ordered": Load("`send --lines --group`", 200, "lines", send_lines("--group alice")),
    "topic-list": Load("`topicList -c`", *_QUEUES, command(
        "admin topicList -c", Scene.queues, lists=True)),
    "topic-status": Load("`topicStatus`", *_QUEUES, command(
        "admin topicStatus -t {0}-0", Scene.queues)),
    "export": Load("`export`", *_QUEUES, command("export", Scene.queues, lists=True)),
    "by-key": Load("`queryMsgByKey`", *_MESSAGES, command(
        "admin queryMsgByKey -t {0} -k key-0", Scene.messages)),
    "by-id": Load("`queryMsgById`", *_MESSAGES, query_by_id),
    "by-time": Load("`printMsg`", *_MESSAGES, command("admin printMsg -t {0}", Scene.messages)),
    "locate": Load("`locateMessage`", *_MESSAGES, command(
        "admin locateMessage -t {0} key-0", Scene.messages)),
    "reset-preview": Load("`resetOffsetByTime --dry-run`", *_MESSAGES, command(
        "admin resetOffsetByTime -g {0} -t {0} -s now --dry-run", Scene.messages)),
    "dead-letters": Load("`deadLetters`", *_LETTERS, command(
        "admin deadLetters -g {0}", Scene.dead_letters, lists=True)),
    "discard-task": Load("`discardDeadLetters --task`", *_LETTERS, command(
        f"admin discardDeadLetters -g {{0}} --task {TASKS[0]} --force", Scene.dead_letters,
        is_new=True)),
    "list-dead": Load("`list_jobs`, all pages", *_LETTERS, list_jobs(Scene.dead_letters, "dead")),
    "list-scheduled": Load(
        "`list_jobs`, all pages", 200, "scheduled jobs", list_jobs(Scene.scheduled, "scheduled")),
    "end-waits": Load("`run_job` or `cancel_job` for each", 5, "scheduled jobs", end_waits),
    "policies": Load("`access policies`", 20, "users", command(
        "access policies", users, lists=True), needs_users=True),
    "page-overview": Load("The console's overview", *_QUEUES, page("/", Scene.queues)),
    "page-topics": Load("The console's topics", *_QUEUES, page("/topics", Scene.queues)),
    "page-topic": Load("A topic's page", *_MESSAGES, page("/topic?name={0}", Scene.messages)),
    "page-groups": Load("The console's groups", *_QUEUES, page("/groups", Scene.queues)),
    "page-group": Load("A group's page", *_QUEUES, page("/group?name={0}-0", Scene.queues)),
    "page-jobs": Load("A page of jobs", *_LETTERS, page(
        "/group/jobs?group={0}&state=dead", Scene.dead_letters)),
    "page-search": Load("The console's search", *_MESSAGES, page(
        "/messages?topic={0}&q=key-0", Scene.messages)),
    "page-resend": Load("The console's *Resend all*", *_PAGE_OF_LETTERS, page(
        "/group/resend?group={0}&all=1", Scene.dead_letters, submit=True)),
    "page-discard": Load("The console's *Discard all*", *_PAGE_OF_LETTERS, page(
        "/group/discard?group={0}&all=1", Scene.dead_letters, submit=True)),
    # These come last, because they add to what the others list.
    "topics": Load("`update_topic` and `delete_topic` for each", 3, "topics", manage_topics),
    "groups": Load("The same for consumer groups", 3, "groups", manage_groups),
    "users": Load("`create_user` and `allow` for each", 3, "users", add_users, needs_users=True),
    "import": Load("`import`", 10, "topics and groups", import_definitions),
}
# fmt: on
