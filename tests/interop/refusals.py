"""Checks that a producer with wrong credentials or TLS settings stores nothing.

The same producer must succeed with the right settings.
"""

import time
from collections.abc import Mapping
from pathlib import Path

import trio
import trustme
from attrs import define, evolve
from programs import Program, Transport
from scenario import Result
from security import PROBE, SecureAccess, environment

from dledger_py.remoting.commands.offsets import GetMaxOffset

TOPIC = "guarded"
LOGGED = {
    "Sub without Pub": "no permission for Pub on 'Topic:guarded'",
    "wrong secret": "wrong signature",
    "no signature": "no access key",
}
"""The expected log text for each case. Clients report a name server's denial as "no route", so the
reason is read from the server's log.
"""

TRYING_S = 6
"""Long enough for a JVM on a busy machine to open its TLS connections and be rejected."""
LIMIT_S = 90.0
"""A client whose connection is closed waits for several timeouts before its send fails."""


def nothing_refused(program: Program, access: SecureAccess) -> Result:
    """Check that the servers logged no denial, because clients ignore many, such as for commits.

    The driver's own requests are not counted. They are denied until the name server knows a new
    user.
    """
    driver_denials = ("request 105: unknown access key", f"'Topic:{PROBE}'")
    problems = tuple(
        sorted(refusal for refusal in access.refusals() if not refusal.endswith(driver_denials))
    )
    return Result(
        client=program.name,
        scenario="nothing refused",
        history=None,
        duration_s=0,
        problems=problems,
    )


@define
class Refusals:
    program: Program
    access: SecureAccess
    folder: Path

    async def run(self) -> list[Result]:
        access, ca = self.access, self.access.ca
        await access.admin(access.cluster.namesrv_address).update_topic(
            TOPIC, cluster="DefaultCluster", read_queues=1, write_queues=1
        )
        writer = await access.create_user("writer", {f"Topic:{TOPIC}": "Pub"})
        reader = await access.create_user("reader", {f"Topic:{TOPIC}": "Sub"})
        # Wrong signatures lock a user out for a minute, so this case has a separate user.
        mistaken = await access.create_user("mistaken", {f"Topic:{TOPIC}": "Pub"})
        self.folder.mkdir()
        wrong = {
            "Sub without Pub": environment(reader, ca),
            "wrong secret": environment(evolve(mistaken, secret_key=reader.secret_key), ca),
            "no signature": environment(None, ca),
        }
        if self.program.transport is not Transport.PLAIN:
            wrong["plain text"] = environment(writer, None)
        if self.program.transport is Transport.VERIFIED:
            trustme.CA().cert_pem.write_to_path(self.folder / "other-ca.pem")
            wrong["trusts another CA"] = environment(writer, self.folder / "other-ca.pem")
        return [
            *[await self._send(f"refused: {name}", wrong[name], wanted=0) for name in wrong],
            await self._send("served: right secret", environment(writer, ca), wanted=1),
        ]

    async def _send(self, title: str, variables: Mapping[str, str], wanted: int) -> Result:
        started_at, before = time.monotonic(), await self._stored()
        case = title.partition(": ")[2]
        folder = self.folder / case.replace(" ", "-")
        folder.mkdir()
        command = [
            *(*self.program.command(folder), "producer", "--topic", TOPIC, "--group", TOPIC),
            *("--namesrv", self.access.cluster.namesrv_address, "--log", folder / "client.log"),
            *("--count", "1", "--deadline-s", str(TRYING_S * (5 if wanted else 1))),
        ]
        with trio.move_on_after(LIMIT_S), (folder / "output.log").open("wb") as log:
            await trio.run_process(command, env=variables, stdout=log, stderr=log, check=False)
        output = (folder / "output.log").read_text(errors="replace")
        events = output.replace('": "', '":"')
        acked, stored = events.count('"event":"acked"'), await self._stored() - before
        problems = []
        if (acked, stored) != (wanted, wanted):
            problems.append(f"{acked} acknowledged, {stored} stored, not {wanted}: {output[-600:]}")
        elif not wanted and '"event":"failed"' not in events:
            problems.append(f"the client reports no failed send: {output[-600:]}")
        if case in LOGGED and not any(
            LOGGED[case] in refusal for refusal in self.access.refusals()
        ):
            problems.append(f"no server has logged {LOGGED[case]!r}")
        return Result(
            client=self.program.name,
            scenario=title,
            history=None,
            duration_s=time.monotonic() - started_at,
            problems=tuple(problems),
        )

    async def _stored(self) -> int:
        cluster, count = self.access.cluster, 0
        for group, leader in (await cluster.wait_leaders()).items():
            address = cluster.layout.group_addresses(group)[leader]
            async with self.access.open_connection(address) as broker:
                count += (await broker.call(GetMaxOffset(topic=TOPIC, queue_id=0))).header.offset
        return count
