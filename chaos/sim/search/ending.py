"""The end of every story: the operator tidies up, and the consumers get time to finish.

The operator does only what the manual asks for, which is mostly to repeat a command.
"""

from __future__ import annotations

import shlex
from math import inf
from typing import cast

import trio
from attrs import evolve

from chaos.sim.search.actions.consumers import KEYS, Consume
from chaos.sim.search.actions.producers import producer_named, send
from chaos.sim.search.actions.servers import LoseDisk
from chaos.sim.search.model.cases import Rule
from chaos.sim.search.model.excuses import Excuse
from chaos.sim.search.model.history import Command, Kind, Message
from chaos.sim.search.model.rules import Model
from chaos.sim.search.stage import Stage

BOUND_S = 240.0
"""The time in which all work must finish. It covers a queue lock, a route refresh and a retry."""
RETRY_S = 5.0
TRIES = 12

_TEMPORARY = (Rule.LOSS, Rule.LEFTOVER, Rule.DEAD_COUNT, Rule.RECOVERY)
"""The rules whose violations may still end."""


async def end(stage: Stage, excuses: tuple[Excuse, ...]) -> Model:
    """Return the judgement once nothing is outstanding, or once the bound has passed."""
    await _tidy_up(stage)
    _complete_consumers(stage)
    deadline_s, pause_s = trio.current_time() + BOUND_S, 1.0
    async with trio.open_nursery() as nursery:
        for topic in _existing_topics(stage):
            for key in KEYS:
                nursery.start_soon(_probe, stage, topic, key, deadline_s)
    while True:
        await trio.sleep(pause_s)
        pause_s = min(1.5 * pause_s + 1, 30)
        await _inspect(stage)
        model = Model(stage.history, excuses)
        rules = {case.rule for case in model.violations()}
        if rules - {*_TEMPORARY} or not rules or trio.current_time() > deadline_s:
            return model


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
    await trio.sleep_until(max(late_s + 1, trio.current_time() + 5 * bool(history.faults)))
    await _repair_sites(stage)
    await _repair_members(stage)
    for command in _newest(stage, "-b", "retireBrokerGroup"):
        if not command.succeeded and "--remove" in command.words:
            await _insist(stage, shlex.join(command.words))
    for command in _newest(stage, "-b", "wipeWritePerm"):
        await _insist(stage, f"admin addWritePerm -b {command.option('-b')}")
    for command in _newest(stage, "-t", "resizeTopic"):
        await _insist(stage, f"admin resizeTopic -t {command.option('-t')} --abort")
    for command in _newest(stage, "-t", "deleteTopic"):
        if not command.succeeded:
            await _insist(stage, shlex.join(command.words))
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
                if (
                    await stage.run(f"site promote {site} -b {broker} --accept-data-loss")
                ).succeeded:
                    break
        for broker, site in sorted(superseded):
            await stage.run(f"site rejoin {site} -b {broker} --accept-data-loss")


async def _repair_members(stage: Stage) -> None:
    if isinstance(lost := stage.kept.get("lost disk"), LoseDisk):
        await _insist(stage, f"admin replaceMember -m {lost.node} -b {lost.group}")
    plans = [
        c for c in stage.history.commands if c.name.startswith("machine") and c.may_have_effect
    ]
    for command in plans[-1:]:
        if not command.succeeded:
            await _insist(stage, shlex.join(command.words))


def _complete_consumers(stage: Stage) -> None:
    """Make sure that each group has consumers for all the topics and tags that it has ever read.

    The running consumers continue, unless the manual says that they cannot finish together.
    """
    groups: dict[str, list[Consume]] = {}
    for name, action in stage.kept.items():
        if (
            name.startswith("consumer ")
            and (action := cast(Consume, action)).kind != Kind.BROADCAST
        ):
            groups.setdefault(action.group, []).append(action)
    for group, actions in groups.items():
        stops = {action: cast(trio.Event, stage.kept[f"stop {action.name}"]) for action in actions}
        running = [action for action, stop in stops.items() if not stop.is_set()]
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
    client = await producer_named(stage, "p1")
    for number in range(100):
        is_last = trio.current_time() > deadline_s - BOUND_S / 2
        message = Message(
            name=f"last-{topic}-{key}.{number}",
            topic=topic,
            producer="probe" if is_last else "p1",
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
    for topic in _existing_topics(stage):
        await stage.run(f"admin topicRoute -t {topic}")
    reports = [await stage.run(line) for line in (*lines, "health")]
    # A group whose topics do not exist is unknown.
    stage.history.final_reports = [r for r in reports if r.name == "health" or r.exit_code != 1]
