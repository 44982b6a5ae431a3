"""The operator who adds users and rotates their secrets, and strangers who have no rights."""

import shlex
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import trio
from attrs import field, frozen
from attrs.validators import in_

from chaos.sim.nodes.event_log import Violation
from chaos.sim.search.actions.action import Action
from chaos.sim.search.actions.consumers import Consume
from chaos.sim.search.actions.producers import Send
from chaos.sim.search.invariants import BrokenInvariant
from chaos.sim.search.model.history import DEAD_LETTERS
from chaos.sim.search.programs import Program
from chaos.sim.search.stage import Stage
from chaos.sim.search.users import CONSUMER, NEIGHBOUR, PRODUCER
from dledger_py.client import ClientError
from dledger_py.client.credentials import Credentials
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import open_connection
from dledger_py.remoting.commands.pop import PopMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request

DISGUISES = ("none", "wrong secret", "dropped secret", "other user")
DEPLOYMENT_S = 1.0
"""The time between the rotation of a secret and the first process that has the new one."""
POLL_S = 2.0


async def add_users(stage: Stage, sends: Iterable[Send], consumers: Iterable[Consume]) -> None:
    """Add a user for the producers and one for the consumers, with only the story's names."""
    topics, names = {"Logs", *(send.topic for send in sends)}, set()
    for consumer in consumers:
        read = (topic.removeprefix(DEAD_LETTERS) for topic in consumer.topics.split(","))
        names |= {consumer.group, *read, *consumer.forwards_to.split()}
        topics.update(consumer.forwards_to.split())  # The ending sends to every topic.
    rights = {PRODUCER: topics, CONSUMER: names | topics, NEIGHBOUR: {f"{NEIGHBOUR}-*"}}
    for user, patterns in rights.items():
        options = [word for pattern in sorted(patterns) for word in ("--allow", pattern)]
        command = await stage.run(f"access add-user {user} {shlex.join(options)}")
        if not command.succeeded:
            raise Violation(f"{command} failed in a healthy cluster: {command.warnings}")
        stage.users.secrets[user] = command.result["secretKey"]


@frozen(kw_only=True)
class RotateSecret(Action):
    """Gives a user a new secret, and drops the old one once no running process has it."""

    user: str = field(default=CONSUMER, validator=in_((PRODUCER, CONSUMER)))

    async def perform(self, stage: Stage) -> None:
        users = stage.users
        async with stage.locks[f"secret of {self.user}"]:
            if self.user not in users.secrets or stage.ending.is_set():
                return
            old = Credentials(self.user, users.secrets[self.user])
            command = await stage.run(f"access rotate-secret {self.user}")
            if not command.succeeded:
                return
            await trio.sleep(DEPLOYMENT_S)
            users.secrets[self.user] = command.result["secretKey"]
            while users.is_in_use(old):
                if stage.ending.is_set():
                    return
                await stage.sleep(POLL_S)
            if (await stage.run(f"access rotate-secret {self.user} --finish --force")).succeeded:
                users.dropped.append(old)


@frozen(kw_only=True)
class Stranger(Action):
    """Tries to send, to consume and to delete a topic on every member, which must all refuse."""

    disguise: str = field(default="none", validator=in_(DISGUISES))
    topic: str = "Orders"

    async def perform(self, stage: Stage) -> None:
        if stage.cluster.layout.enforces_access:
            program = stage.new_program("stranger")
            await program.run(partial(self._try_all, stage, program))

    def _credentials(self, stage: Stage) -> Credentials | None:
        if self.disguise == "none":
            return None
        if self.disguise == "other user":
            return Credentials(NEIGHBOUR, stage.users.secrets[NEIGHBOUR])
        if self.disguise == "dropped secret" and stage.users.dropped:
            return stage.users.dropped[-1]
        return Credentials(CONSUMER, "a guess")

    async def _try_all(self, stage: Stage, program: Program) -> None:
        credentials = self._credentials(stage)
        # Any: the responses of different requests.
        requests: tuple[Request[Any], ...] = (
            SendMessage(producer_group="strangers", topic=self.topic, queue_id=0),
            PopMessage(
                consumer_group="billing",
                topic=self.topic,
                queue_id=-1,
                max_msg_nums=1,
                invisible_time=10_000,
                poll_time=0,
            ),
            DeleteTopic(topic=self.topic),
        )

        async def try_member(name: str, address: str) -> None:
            host, port = parse_address(address)
            dial = program.environment.dial
            with suppress(ClientError):
                async with open_connection(
                    host, port, dial=dial, credentials=credentials
                ) as connection:
                    for request in requests:
                        with suppress(ClientError):
                            await connection.call(request, b"stranger", accept=_SERVED)
                            raise BrokenInvariant(f"access: {name} served {request} for {self}")

        async with trio.open_nursery() as nursery:
            for member in stage.cluster.members:
                nursery.start_soon(try_member, member.name, member.config.listen)
        stage.log("stranger", "was refused")


_SERVED = (ResponseCode.SUCCESS, ResponseCode.POLLING_TIMEOUT)
"""A pop that finds no message has been served too."""
