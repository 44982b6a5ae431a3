"""A topic and its consumer group, for the tests of operations on jobs."""

from contextlib import suppress
from datetime import timedelta

import trio
from attrs import frozen

from dledger_py.admin import Admin, jobs, message_states
from dledger_py.admin.messages import dead_letters
from dledger_py.admin.messages.resender import Resender
from dledger_py.client import Client, ClientError
from dledger_py.remoting.commands.message_states import COUNTED_STATES
from tests.polling import wait_until

HOUR_S = 3600


@frozen
class Shop:
    """A topic with one queue, and a consumer group with the same name."""

    cluster: object
    admin: Admin
    client: Client
    name: str

    async def send(self, *bodies, **options):
        for body in bodies:
            await self.client.send(self.name, body, **options)

    async def receive(self, number, outcome=lambda message: message.ack(), group=None, **options):
        """Return the sorted bodies of the next messages."""
        bodies, group = [], group or self.name
        async with self.client.pop_consumer(group, self.name, from_="first", **options) as consumer:
            with trio.fail_after(20):
                while len(bodies) < number:
                    outcome(message := await anext(consumer))
                    bodies.append(message.body.decode())
        return sorted(bodies)

    async def fail(self, number, delay_s=HOUR_S, **options):
        await self.receive(number, lambda message: message.nack(retry_after=delay_s), **options)

    async def ids(self, state):
        page = await jobs.list_jobs(self.admin, self.name, state)
        return {job.preview: job.id for job in page.jobs}

    async def counts(self, group=None):
        total = (await message_states.counts(self.admin, group or self.name)).total
        return {state.key: total.of(state) for state in COUNTED_STATES if total.of(state)}

    async def wait_for(self, **counts):
        async def is_reached():
            with suppress(ClientError):  # The route may still name the previous leader.
                return counts == await self.counts()

        await wait_until(is_reached)

    async def advance(self, seconds):
        await trio.to_thread.run_sync(self.cluster.clock.advance, timedelta(seconds=seconds))

    async def resend(self, letters=None, **options):
        stored = [letter async for letter in dead_letters.dead_letters(self.client, self.name)]
        results = []
        resender = Resender(self.admin, self.client, self.name, results.append, **options)
        await resender.resend(letters or stored)
        return sorted(result.skipped for result in results)
