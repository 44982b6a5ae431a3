"""The `Admin` class, which provides administrative requests as typed methods.

    admin = Admin("127.0.0.1:9876")
    for member in await admin.cluster_list():
        print(member.broker_name, member.broker_id, member.role)

Invariants:
- Each method calls the function that the command and the console call, and decides nothing itself.
- Methods raise the same exceptions as the client. `Unreachable` and `ResponseError` mean that the
  outcome of the request is known, and `Indefinite` means that it is unknown.
- A method that spans broker groups never omits one silently. See `missing_groups`.
- A method that would drop, strand or reorder unfinished work needs `force=True`, unless the caller
  names a single job. See `costs.check`.

See also: `base` has the inherited methods. The modules that are imported here take a `BaseAdmin`.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from functools import partial
from typing import Literal

from attrs import frozen

from dledger_py.admin import groups, job_actions, jobs, message_states, names, retention
from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.costs import dropped_jobs
from dledger_py.admin.costs.check import require_harmless
from dledger_py.admin.definitions.retry_policies import parse_policy
from dledger_py.admin.groups import GroupSettings, NewOffset
from dledger_py.admin.job_actions import Discard, Purge
from dledger_py.admin.jobs import JobDetails, JobPage
from dledger_py.admin.message_states import Locations
from dledger_py.admin.messages.resender import ResendCounts, Resender
from dledger_py.admin.requests.requester import open_client
from dledger_py.admin.requests.shared_connections import with_sharing_methods
from dledger_py.admin.retention import RetentionRule, TopicRetention
from dledger_py.admin.task_trees import ServerTree, trees_of
from dledger_py.client.errors import NoRoute
from dledger_py.remoting.commands.message_states import MessageCounts
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX


@with_sharing_methods
@frozen
class Admin(BaseAdmin):
    """Inspects and changes a cluster.

    *name_servers* contains the name server addresses, either as a sequence or as a string such as
    `"host:port;host:port"`. *timeout_s* is the timeout for each request, in seconds. The arguments
    *access_key*, *secret_key*, *credentials_file* and *tls* have the same meaning as in
    `dledger_py.client.connect`, and default to the same environment variables.

    An `Admin` works under Trio and asyncio. It keeps no connections open between calls, except in a
    `shared_connections` block, so there is no need to close it. Its methods raise the errors in
    `dledger_py.client.errors`.
    """

    async def task_trees(self) -> tuple[ServerTree, ...]:
        """Return the supervised tasks of all members and name servers, or why they are unknown."""
        return await trees_of(self, await self.cluster_list(), await self.name_server_states())

    # -- consumer groups ---------------------------------------------------------------------------

    async def consumer_group_settings(
        self, group: str, *, cluster: str | None = None
    ) -> tuple[GroupSettings, ...]:
        """Return a consumer group's settings in each broker group that has them.

        **Raises** UnknownName if the consumer group does not exist.
        """
        return await groups.settings(self, group, cluster=cluster)

    async def update_consumer_group(
        self,
        group: str,
        *,
        consume_enable: bool | None = None,
        consume_broadcast_enable: bool | None = None,
        consume_message_orderly: bool | None = None,
        retry_max_times: int | None = None,
        retry_policy: str | None = None,
        attributes: str = "",
        cluster: str | None = None,
        force: bool = False,
    ) -> tuple[str, ...]:
        """Create or update a consumer group, and return the addresses of the contacted brokers.

        An omitted setting keeps its value, or gets RocketMQ's default if the group is new.

        - *consume_enable*: whether the group may consume messages. False pauses it.
        - *consume_broadcast_enable*: whether the group may consume in broadcasting mode.
        - *consume_message_orderly*: whether the group consumes messages in order.
        - *retry_max_times*: the number of retries before a message becomes a dead letter.
        - *retry_policy*: the delays, such as `"10s, 1m, 5m"`, `"5s to 2h, factor 2"` or
          `"default"`.
        - *attributes*: the attributes to set or remove, as `+key=value,-key`.
        - *cluster*: the cluster, which is required if there are several.

        **Raises** ValueError if *retry_policy* or *attributes* is malformed, and NeedsForce if the
        change would strand or reorder messages, unless *force* is true.
        """
        if not isinstance(attributes, str) or not isinstance(retry_policy, str | None):
            raise TypeError(
                'attributes and retry_policy must be texts, such as "+key=value" and "10s, 1m"'
            )
        settings = {
            "consume_enable": consume_enable,
            "consume_broadcast_enable": consume_broadcast_enable,
            "consume_message_orderly": consume_message_orderly,
            "retry_max_times": retry_max_times,
            "group_retry_policy": None if retry_policy is None else parse_policy(retry_policy),
        }
        changes = {name: value for name, value in settings.items() if value is not None}
        return await groups.update(
            self, group, changes, attributes=attributes, cluster=cluster, force=force
        )

    async def delete_consumer_group(
        self, group: str, *, clean: bool = False, cluster: str | None = None, force: bool = False
    ) -> tuple[str, ...]:
        """Delete a consumer group, and return the addresses of the brokers that had it.

        With *clean*, its offsets, retries and dead letters are deleted too. If the group did not
        exist, the result is empty. The next heartbeat of a running consumer re-creates the group.

        **Raises** NeedsForce if the group has unfinished work, unless *force* is true.
        """
        return await groups.delete(self, group, clean=clean, cluster=cluster, force=force)

    async def reset_offsets(
        self,
        group: str,
        topic: str,
        to: Literal["first", "last"] | datetime,
        *,
        force: bool = False,
    ) -> tuple[NewOffset, ...]:
        """Move a consumer group's offsets in a topic, and return the new offsets.

        *to* is `"first"` for the oldest message, `"last"` for the end of each queue, or a store
        time with a time zone.

        **Raises** ValueError if *to* is invalid, UnknownName if the group does not exist, NoRoute
        if the topic does not, and NeedsForce if the reset skips unfinished messages, unless *force*
        is true.
        """
        at_ms = _reset_time_ms(to)
        await names.require(self, names.Kind.CONSUMER_GROUP, group)
        return await groups.reset(self, group, topic, at_ms=at_ms, force=force)

    async def message_counts(
        self, group: str, *, topic: str | None = None, cluster: str | None = None
    ) -> MessageCounts | None:
        """Count a consumer group's messages in each state, in all its topics or only in *topic*.

        The result is None if the user may not count them, or if a broker is one of Apache's.
        """
        return await message_states.counts(self, group, topic=topic, cluster=cluster)

    async def locate_message(self, id_or_key: str, *, topic: str | None = None) -> Locations:
        """Find the messages with this id or key, and report their state in each consumer group."""
        return await message_states.locate(self, id_or_key, topic=topic)

    # -- jobs --------------------------------------------------------------------------------------

    async def list_jobs(
        self,
        group: str,
        state: Literal["retrying", "scheduled", "dead"],
        *,
        topic: str | None = None,
        task: str | None = None,
        limit: int = 50,
        cursor: str | None = None,
        cluster: str | None = None,
    ) -> JobPage:
        """Return a page of a consumer group's retries, scheduled messages or dead letters.

        Waiting jobs are listed soonest first, and dead letters newest first. Repeat the call with
        the page's `cursor` until that is None, because a page can be short although more follow.
        *task* selects the jobs with this tag, which is the full name of a Django or Celery task.

        **Raises** ValueError if *state*, *limit* or *cursor* is invalid, and UnknownName if *group*
        or *topic* does not exist.
        """
        return await jobs.list_jobs(
            self, group, state, topic=topic, task=task, limit=limit, cursor=cursor, cluster=cluster
        )

    async def get_job(self, group: str, job_id: str) -> JobDetails:
        """Return a job with its message and traceback. *job_id* is the `id` of a listed job.

        **Raises** ValueError if *job_id* is not an id, and UnknownName if there is no such job.
        """
        return await jobs.get_job(self, group, job_id)

    async def run_job(self, group: str, job_id: str) -> None:
        """Deliver a retrying or scheduled job immediately, instead of at its time.

        A scheduled job belongs to its topic, so this affects every consumer group.

        **Raises** JobGone if the job is not waiting, and ValueError if *job_id* is not the id of
        such a job.
        """
        await job_actions.run_now(self, group, job_id)

    async def cancel_job(self, group: str, job_id: str) -> None:
        """Drop a retrying or scheduled job. The arguments and errors are those of `run_job`.

        It also **raises** Refused if it finds that the job is a task in Django's table.
        """
        await job_actions.cancel(self, group, job_id)

    async def purge_queue(
        self,
        group: str,
        topic: str,
        *,
        scheduled: bool = False,
        dry_run: bool = False,
        force: bool = False,
    ) -> Purge:
        """Drop a consumer group's backlog and retries in a topic, and return their numbers.

        With *scheduled*, the topic's scheduled messages are dropped too, for every consumer group.
        With *dry_run*, the messages are only counted.

        **Raises** NoRoute if the topic does not exist, UnknownName if the group does not read it,
        and NeedsForce if there is anything to drop, unless *force* is true.
        """
        purge = partial(job_actions.purge, self, group, topic, scheduled=scheduled)
        if not (force or dry_run):
            require_harmless(dropped_jobs.of_purge(await purge(dry_run=True)))
        return await purge(dry_run=dry_run)

    # -- dead letters ------------------------------------------------------------------------------

    async def resend_dead_letter(
        self, group: str, job_id: str, *, to: str | None = None, again: bool = False
    ) -> ResendCounts:
        """Resend one dead letter. *job_id* is its `id` in `list_jobs(group, "dead")`.

        Only this consumer group receives the copy, unless *to* names an existing topic. For a lite
        group, *to* must be its parent topic. A dead letter that has been resent before is skipped,
        unless *again* is true, so the call is safe to repeat after an error.

        **Raises** ValueError if *job_id* is not a dead letter's id, and UnknownName if the dead
        letter or the topic *to* does not exist.
        """
        async with self._open_resender(group, to=to, again=again) as resender:
            await resender.resend_job(job_id)
        return resender.counts

    async def resend_all_dead_letters(
        self,
        group: str,
        *,
        task: str | None = None,
        to: str | None = None,
        again: bool = False,
        dry_run: bool = False,
    ) -> ResendCounts:
        """Resend a consumer group's current dead letters, or only those of *task*.

        See `resend_dead_letter` for *to* and *again*. With *dry_run*, they are only counted.

        **Raises** UnknownName if the group or the topic *to* does not exist.
        """
        async with self._open_resender(group, to=to, again=again, dry_run=dry_run) as resender:
            await (resender.resend_all() if task is None else resender.resend_task(task))
        return resender.counts

    async def discard_dead_letter(self, group: str, job_id: str) -> Discard:
        """Remove one dead letter from the lists and counts. It cannot be resent afterwards.

        **Raises** JobGone if it is not listed, and ValueError if *job_id* is not a dead letter's
        id.
        """
        return await job_actions.discard_dead_letter(self, group, job_id)

    async def discard_all_dead_letters(
        self, group: str, *, task: str | None = None, dry_run: bool = False, force: bool = False
    ) -> Discard:
        """Discard a consumer group's current dead letters, or only those of *task*.

        With *dry_run*, they are only counted.

        **Raises** UnknownName if the group does not exist, and NeedsForce if there is anything to
        discard, unless *force* is true.
        """
        discard = partial(job_actions.discard_all_dead_letters, self, group, task=task)
        if force or dry_run:
            return await discard(dry_run=dry_run)
        preview = await discard(dry_run=True)
        require_harmless(dropped_jobs.of_discard(preview, group))
        return preview  # There was nothing to discard.

    @asynccontextmanager
    async def _open_resender(
        self, group: str, *, to: str | None, again: bool, dry_run: bool = False
    ) -> AsyncIterator[Resender]:
        with suppress(NoRoute):  # A broker group that is reported as missing is not read.
            await self.topic_hosts(DEAD_LETTER_PREFIX + group)
        async with open_client(self) as client:
            yield Resender(self, client, group, to=to, again=again, dry_run=dry_run)

    # -- retention ---------------------------------------------------------------------------------

    async def topic_retention(self, topic: str) -> tuple[TopicRetention, ...]:
        """Return a topic's retention rule and stored size in each broker group.

        **Raises** NoRoute if the topic does not exist.
        """
        return await retention.status(self, topic)

    async def set_retention(
        self, topic: str, rule: RetentionRule | str | None, *, force: bool = False
    ) -> None:
        """Replace a topic's retention rule, such as `"30d, 10GiB"`. None removes the rule.

        **Raises** ValueError if the rule is invalid, NoRoute if the topic does not exist, and
        NeedsForce if the rule would delete messages immediately, unless *force* is true.
        """
        await retention.set_rule(self, topic, rule, force=force)


def _reset_time_ms(to: object) -> int:
    if to == "first":
        return 0
    if to == "last":
        return groups.END_OF_QUEUE_MS
    if not isinstance(to, datetime) or to.tzinfo is None:
        raise ValueError(f"to must be 'first', 'last' or a datetime with a time zone, not {to!r}")
    return max(0, round(to.timestamp() * 1000))  # A negative time would mean the end.
