"""Tests Apache's mqadmin through HAProxy in round-robin mode.

`make suite NAME=stable-clients` runs it. The file's name keeps it out of `make test`.
"""

from mqadmin import STEPS, MQAdminRun
from programs import PROGRAMS, TOOLS
from security import OPEN

from tests.e2e.round_robin import open_round_robin_cluster


async def test_every_step_passes_whichever_member_the_balancer_picks(tmp_path):
    java = next(program for program in PROGRAMS if program.name == "java")
    steps = [step for step in STEPS if not step.needs_leader]
    async with open_round_robin_cluster(tmp_path / "cluster") as cluster:
        result = await MQAdminRun(cluster, tmp_path / "run", TOOLS["java"], java, OPEN, steps).run()

    assert not result.problems, "\n".join(result.problems)
