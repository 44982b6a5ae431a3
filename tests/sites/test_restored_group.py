"""The machines of a broker group's old sites can be reused after a restore."""

import shutil

import pytest
import trio

from dledger_py.admin.machines.execution import Execution
from dledger_py.admin.machines.planning import plan
from dledger_py.admin.machines.steps import Change
from dledger_py.admin.machines.survey import identify, survey
from dledger_py.cli.main import main
from dledger_py.runtime.progress import SILENT
from tests.polling import wait_until
from tests.sites.two_sites import two_sites


def run_log_command(*arguments):
    with pytest.raises(SystemExit) as end:
        main(("log", *map(str, arguments)))
    assert not end.value.code


async def test_a_superseded_machine_is_emptied_once_its_log_is_given_up(tmp_path, run, file):
    data, backup = tmp_path / "n0", tmp_path / "backup"
    async with two_sites(tmp_path) as sites:
        await sites.send(b"kept")
        await trio.to_thread.run_sync(run_log_command, "backup", data, backup)
        await sites.admin.switch_site(await sites.status(), "west")
        await sites.wait_state("standby", "n0")
        await sites.stop("n1")
        await sites.promote("main")
        await sites.start("n1")
        await sites.wait_state("superseded", "n1")
        await sites.stop("n0", "n1")
        shutil.rmtree(data)
        restore = ("restore", backup, data, "--member", "n0", "--members", "n0")
        await trio.to_thread.run_sync(run_log_command, *restore)
        await sites.start("n0")
        await wait_until(lambda: sites.routed("main") == sites.routed("west") == {0: "n0"})
        await sites.start("n1")
        address = sites.context("n1").config.advertised

        async def plan_removal():
            layout = await survey(sites.admin, None, [await identify(sites.admin, address)])
            return layout, plan(layout, Change(leaving=frozenset({"n1"})))

        async def finds_the_old_machine():
            group = await sites.status()
            return "n1" in group.statuses or address in group.failures

        await wait_until(finds_the_old_machine)
        assert ["n0"] == list((await sites.status()).statuses)
        assert "site rejoin" in (await plan_removal())[1].obstacles[0]
        assert "log backup" in (await run(sites, "export", "west", file, code=1))[1]
        (result,), _ = await run(sites, "rejoin", "west", "--accept-data-loss")
        assert ["n1"] == result["notMembers"]

        layout, removal = await plan_removal()
        notes = [*removal.obstacles, *removal.notes]
        await Execution(sites.admin, layout, removal, SILENT, print, notes.append).run()
        assert not notes
        await sites.admin.add_member("n1", sites.group.peer("n1"), site="west")
        await sites.wait_state("standby", "n1")
