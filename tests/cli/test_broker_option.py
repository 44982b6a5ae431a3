"""Tests that every -b that selects brokers accepts the name of a broker group."""

import click

from dledger_py.cli.main import cli
from tests.admin.broker_groups import open_groups

ADDRESS_COMMANDS = {
    "updateTopic": "-t T",
    "updateTopicPerm": "-t T -p 6",
    "updateSubGroup": "-g billing",
    "deleteSubGroup": "-g billing",
    "updateBrokerConfig": "-k maxMessageSize -v 1MiB",
    "getBrokerConfig": "",
    "brokerStatus": "",
    "producer": "",
}
"""The commands whose -b also accepts an address, with their other required options."""


def broker_options(command):
    for option in command.params:
        if "-b" in option.opts and "--beginTimestamp" not in option.opts:  # As in mqadmin.
            yield command.name, option
    for subcommand in getattr(command, "commands", {}).values():
        yield from broker_options(subcommand)


def test_every_command_parses_a_group_name():
    options = list(broker_options(cli))

    assert [] == [name for name, option in options if option.type is not click.STRING]
    others = {name for name, option in options if "--brokerName" not in option.opts}
    assert ADDRESS_COMMANDS.keys() == others


async def test_a_group_name_selects_only_that_group(tmp_path):
    async with open_groups(tmp_path) as site:
        for command, options in ADDRESS_COMMANDS.items():
            output = (await site.run(f"{command} -b b {options}")).stdout
            assert site.addresses["a"] not in output
            assert site.addresses["b"] in output or command == "producer"

        assert "registered groups: a, b" in (await site.run("brokerStatus -b c", 2)).stderr
        await site.stop("b")
        assert "broker group b " in (await site.run("brokerStatus -b b", 3)).stderr
