"""Clusters with data for the console to show."""

from contextlib import asynccontextmanager
from functools import partial

import trio
from click.testing import CliRunner

from dledger_py.admin import Admin, groups
from dledger_py.cli.main import cli
from dledger_py.embedded import Options, open_cluster
from tests.console.visitor import Visitor, open_console
from tests.placement import first_group
from tests.polling import wait_until

MARKUP = "<i>italic</i>"


@asynccontextmanager
async def open_orders(key_file=None, *, one_group=False):
    """Yield a visitor and an `Admin` for a cluster with the topic Orders and the group billing.

    Orders has one queue in each broker group, or with `one_group` only in the first.
    """
    settings = {"access.mode": "enforcing", "access.key_file": key_file} if key_file else {}
    async with (
        open_cluster(Options(settings=settings)) as cluster,
        open_console(cluster.address, host_names=["Console.test"]) as port,
    ):
        admin_class = _admin_class_of(cluster)
        admin = admin_class(cluster.address, 30)
        if key_file:
            admin = admin_class.with_cluster_key(cluster.address, key_file, timeout_s=30)
        address = await first_group(admin) if one_group else None
        await admin.update_topic("Orders", broker_address=address, read_queues=1, write_queues=1)
        await groups.update(admin, "billing", {})

        async def is_routed():
            return "Orders" in await admin.topic_list()

        await wait_until(is_routed, "the name server lists Orders")
        yield Visitor(port), admin


def _admin_class_of(cluster):
    class WaitingAdmin(Admin):
        """Waits for the followers, which apply a change a moment after the leader's response."""

        async def wait_applied(self):
            for group in getattr(cluster, "groups", [cluster.group]):
                await group.wait_applied()

        async def set_entries(self, *arguments, **options):
            changed = await super().set_entries(*arguments, **options)
            await self.wait_applied()
            return changed

    return WaitingAdmin


async def signed_in(port, user):
    visitor = Visitor(port)

    async def sign_in():
        page = await visitor.submit("/sign-in?next=//other.test", user=user, secret="a secret")
        return page.status == 303 and page

    page = await wait_until(sign_in, f"the name server knows {user}", interval_s=0.5)
    assert "/" == page.headers["Location"]
    return visitor


async def run(admin, line, exit_code=0):
    """Run `dledger send` or a `dledger admin` command, and return its words."""
    words = [*line.split(), "-n", admin.name_servers[0]]
    name, *arguments = words if words[0] == "send" else ["admin", *words]
    result = await trio.to_thread.run_sync(
        partial(CliRunner().invoke, cli.commands[name], arguments)
    )
    assert exit_code == result.exit_code, (result.output, result.exception)
    return " ".join(result.output.split())
