"""The end of every story: the operator tidies up, and the consumers get time to finish.

The operator does only what the manual asks for, which is mostly to repeat a command.
"""

import shlex
from collections import Counter
from math import inf

import trio
from attrs import evolve

from chaos.sim.search.actions.commands import Dledger
from chaos.sim.search.actions.consumers import KEYS, Consume
from chaos.sim.search.actions.producers import Send, producer_named, send
from chaos.sim.search.model.cases import Case, Rule
from chaos.sim.search.model.history import (
    LITE_GROUP,
    LITE_TOPIC,
    MEMBER_COMMANDS,
    NEW_PRODUCER,
    RECOVERY_S,
    Command,
    Kind,
    Message,
)
from chaos.sim.search.model.rules import Model
from chaos.sim.search.stage import Stage
from chaos.sim.search.story import Story

BOUND_S = 240.0
"""The time in which all work must finish. It covers a queue lock, a route refresh and a retry."""
RETRY_S = 5.0
TRIES = 12

_TEMPORARY = (Rule.LOSS, Rule.LEFTOVER, Rule.DEAD_COUNT, Rule.RECOVERY)
"""The rules whose violations may still end."""


async def end(story: Story, stage: Stage) -> tuple[list[Case], Counter[str]]:
    """Return the violations and the excuses, once all work has finished or the time is up."""
    await _tidy_up(stage)
    _complete_consumers(story, stage)
    cases, excused = await _wait_for_consumers(story, stage)
    if not cases and await _use_the_calm(stage):
        return await _wait_for_consumers(story, stage)
    return cases, excused


async def _wait_for_consumers(story: Story, stage: Stage) -> tuple[list[Case], Counter[str]]:
    deadline_s, pause_s = trio.current_time() + BOUND_S, 1.0
    async with trio.open_nursery() as nursery:
        for topic in _existing_topics(stage):
            for key in KEYS:
                nursery.start_soon(_probe, stage, topic, key, deadline_s)
    await observe(story, stage)
    for topic in sorted({action.topic for action in story.actions(Send)}):
        await stage.run(f"admin printMsg -t {topic}")
    while True:
        await trio.sleep(pause_s)
        pause_s = min(1.5 * pause_s + 2, 30)
        await _inspect(stage)
        model = Model(stage.history)
        cases = model.violations()
        lasting = [case for case in cases if case.rule not in _TEMPORARY]
        if lasting or not cases or trio.current_time() > deadline_s:
            return lasting or cases, model.excused


async def _use_the_calm(stage: Stage) -> bool:
    """Repeat a resize that failed, and resend all dead letters. Return whether there were any."""
    history, brokers = stage.history, stage.cluster.groups
    resizes = [c for c in history.commands if c.name == "resizeTopic" and "--abort" not in c.words]
    lines = [shlex.join(c.words).removesuffix(" --dry-run") for c in resizes if not c.succeeded][
        -1:
    ]
    for report in history.final_reports:
        if report.name == "deadLetters" and not all(row["resent"] for row in report.result):
            target = f" --to {LITE_TOPIC}" * (report.option("-g") == LITE_GROUP)
            lines.append(f"admin resendDeadLetters -g {report.option('-g')} --all{target}")
    if lines and len(brokers) > 1:
        for broker in brokers:
            await stage.run(f"admin retireBrokerGroup -b {broker} --dry-run")
        await _inspect(stage)
    history.calm_s = trio.current_time()
    for line in lines:
        await stage.run(line)
    return bool(lines)


async def observe(story: Story, stage: Stage) -> None:
    """Look at the topics, and at the other things that the story's commands control."""
    lines = {f"admin topicRoute -t {action.topic}" for action in story.actions(Send)}
    for words in (shlex.split(action.line) for action in story.actions(Dledger)):
        command = Command(words=tuple(words), began_s=0)
        if command.name == "updateSubGroup":
            lines.add(f"admin getConsumerConfig -g {command.option('-g')}")
        elif command.name in ("wipeWritePerm", "retireBrokerGroup"):
            lines.add("health")
        elif command.name in MEMBER_COMMANDS:
            lines.add("admin clusterList")
    for line in sorted(lines):
        await stage.run(line)


def _newest(stage: Stage, flag: str, *names: str) -> list[Command]:
    """Return the newest of these commands for each value of an option."""
    commands = (c for c in stage.history.commands if c.name in names and c.may_have_effect)
    return list({command.option(flag): command for command in commands}.values())


async def _insist(stage: Stage, line: str) -> None:
    """Repeat a command until it succeeds or is clearly refused."""
    for _ in range(TRIES):
        command = await stage.run(line)
        if command.exit_code in (0, 1):
            return
        await trio.sleep(RETRY_S)


async def _tidy_up(stage: Stage) -> None:
    history = stage.history
    late_s = max((command.late_until_s for command in history.commands), default=0)
    # A late request excuses losses for a second, which must not include the ending's messages.
    await trio.sleep_until(max(late_s + 1.1, trio.current_time() + 5 * bool(history.faults)))
    await _repair_sites(stage)
    await _repair_members(stage)
    if any(command.name in MEMBER_COMMANDS for command in history.commands):
        await trio.sleep(RECOVERY_S + 1)
    for command in _newest(stage, "-b", "retireBrokerGroup"):
        if not command.succeeded and "--remove" in command.words:
            await _insist(stage, shlex.join(command.words))
    for command in _newest(stage, "-t", "spreadTopics"):
        if not command.succeeded:
            await _insist(stage, shlex.join(command.words))
    for command in _newest(stage, "-b", "wipeWritePerm"):
        await _insist(stage, f"admin addWritePerm -b {command.option('-b')}")
    for command in _newest(stage, "-t", "deleteTopic"):
        if history.completed_s(command) == inf:
            await _insist(stage, shlex.join(command.words))
    for command in _newest(stage, "-t", "resizeTopic"):
        options = f"--timeout 10s --route-wait {command.option('--route-wait') or '60s'}"
        await _insist(stage, f"admin resizeTopic -t {command.option('-t')} --abort {options}")
    for command in list(history.commands):
        if command.name == "updateTopicPerm" and command.option("-p") != "6":
            await _insist(
                stage, shlex.join(command.words).replace(f"-p {command.option('-p')}", "-p 6")
            )
        elif command.name == "updateSubGroup" and command.option("-s") == "false":
            await _insist(stage, f"admin updateSubGroup -g {command.option('-g')} -s true")


async def _repair_sites(stage: Stage) -> None:
    """Finish a change of site, and let the superseded site rejoin."""
    changes = [c for c in stage.history.commands if c.name in ("site promote", "site switch")]
    for _ in range(TRIES if changes else 0):
        await trio.sleep(RETRY_S)
        status = await stage.run("site status")
        rows = status.result if status.output else []
        leaders = {row["brokerName"] for row in rows if row["state"] == "leader"}
        superseded = {
            (row["brokerName"], row["site"]) for row in rows if row["state"] == "superseded"
        }
        leaderless = {row["brokerName"] for row in rows} - leaders
        if status.succeeded and not (leaderless or superseded):
            return
        for broker in sorted(leaderless):
            for site in dict.fromkeys(command.words[2] for command in reversed(changes)):
                line = f"site promote {site} -b {broker} --accept-data-loss --force"
                if (await stage.run(line)).succeeded:
                    break
        for broker, site in sorted(superseded):
            await stage.run(f"site rejoin {site} -b {broker} --accept-data-loss")


async def _repair_members(stage: Stage) -> None:
    for command in _newest(stage, "-m", "replaceMember"):
        if not command.succeeded:
            advice = " --force" * ("use replaceMember --force" in command.warnings)
            await _insist(stage, shlex.join(command.words) + advice)
    if stage.emptied_member is not None:
        config = stage.emptied_member.config
        await _insist(stage, f"admin replaceMember -m {config.node} -b {config.broker_name}")
    plans = [
        c for c in stage.history.commands if c.name.startswith("machine") and c.may_have_effect
    ]
    for command in plans[-1:]:
        if not command.succeeded:
            await _insist(stage, shlex.join(command.words))


def _complete_consumers(story: Story, stage: Stage) -> None:
    """Make sure that each group has consumers for all the topics and tags that it has ever read.

    The running consumers continue, unless the manual says that they cannot finish together.
    """
    groups: dict[str, list[Consume]] = {}
    for action in story.actions(Consume):
        if action.kind is not Kind.BROADCAST:
            groups.setdefault(action.group, []).append(action)
    for group, actions in groups.items():
        stops = {action: stage.stops[action.name] for action in actions}
        running = [action for action, stop in stops.items() if not stop.is_set()]
        if actions[-1].kind is Kind.EXCLUSIVE:
            holders = {c.name for c in stage.history.consumers if stage.history.leaves_s(c) == inf}
            running = [action for action in running if action.name in holders]
        topics = ",".join(sorted({t for action in actions for t in action.topics.split(",")}))
        filters = sorted({action.tags for action in actions})
        if not all(
            not (a.kind.pulls or a.kind.is_grpc or a.uses_sql) for a in (*running, actions[-1])
        ):
            tags = {tag for text in filters for tag in text.split(",")}
            filters = ["" if "" in tags else ",".join(sorted(tags))]
        for action in running:
            if action.topics != topics or action.tags not in filters:
                stops[action].set()
        present = {action.tags for action in running if not stops[action].is_set()}
        for number, tags_text in enumerate(sorted({*filters} - present)):
            last = evolve(actions[-1], name=f"{group}-{number}", topics=topics, tags=tags_text)
            stage.cluster.nursery.start_soon(evolve(last, for_s=inf).perform, stage)


def _existing_topics(stage: Stage) -> list[str]:
    deleted = {command.option("-t") for command in _newest(stage, "-t", "deleteTopic")}
    return sorted({message.topic for message in stage.history.messages.values()} - deleted)


async def _probe(stage: Stage, topic: str, key: str, deadline_s: float) -> None:
    """Send a message with this key. Only the last of the attempts has to succeed."""
    # The first round tries a producer that saw the faults, and the second one the newest route.
    producer = "p1" if stage.history.calm_s == inf else NEW_PRODUCER
    client = await producer_named(stage, producer)
    while True:
        is_last = trio.current_time() > deadline_s - BOUND_S / 2
        message = Message(
            name=f"last-{topic}-{key}.{len(stage.history.messages)}",
            topic=topic,
            producer="probe" if is_last else producer,
            key=key,
            tag="a",
            began_s=trio.current_time(),
        )
        if await send(stage, client, message) or is_last:
            return
        await trio.sleep(RETRY_S)


async def _inspect(stage: Stage) -> None:
    consumers = stage.history.consumers
    groups = {c.group for c in consumers if c.kind is not Kind.BROADCAST and c.joined_s < inf}
    lines = [
        f"admin {name} -g {g}"
        for g in sorted(groups)
        for name in ("deadLetters", "consumerProgress")
    ]
    reports = [await stage.run(line) for line in (*lines, "health")]
    # A group whose topics do not exist is unknown.
    stage.history.final_reports = [r for r in reports if r.name == "health" or r.exit_code != 1]
