"""The list of all `dledger` commands. Import any new command module here."""

# Importing a module registers its commands.
# ruff: noqa: F401

from dledger_py.cli.access import policies, users
from dledger_py.cli.access.command_group import access
from dledger_py.cli.admin import (
    brokers,
    chunks,
    clients,
    consumer_groups,
    dead_letters,
    job_actions,
    jobs,
    lite_topics,
    members,
    message_groups,
    message_states,
    messages,
    offsets,
    quotas,
    removal,
    repair,
    resize,
    retention,
    retire,
    spread,
    topics,
)
from dledger_py.cli.admin.command_group import admin
from dledger_py.cli.consume import consume
from dledger_py.cli.definitions import export_definitions, import_definitions
from dledger_py.cli.events import events
from dledger_py.cli.health import health
from dledger_py.cli.log.backups import backup, restore
from dledger_py.cli.log.inspection import log
from dledger_py.cli.log.rescue import rescue
from dledger_py.cli.machine import backups
from dledger_py.cli.machine.changes import machine
from dledger_py.cli.machine.files import files
from dledger_py.cli.migrate import live, offline
from dledger_py.cli.migrate.command_group import migrate
from dledger_py.cli.options.connection import use
from dledger_py.cli.processes.cluster import cluster
from dledger_py.cli.processes.console import console
from dledger_py.cli.processes.dev import dev
from dledger_py.cli.processes.servers import broker, namesrv, proxy
from dledger_py.cli.processes.worker import worker
from dledger_py.cli.send import send
from dledger_py.cli.site.export import export_messages, resend_messages
from dledger_py.cli.site.switching import site

COMMANDS = (
    *(dev, cluster, send, consume, worker, use, health, events, console, admin, access, log),
    *(export_definitions, import_definitions, migrate, machine, site, broker, namesrv, proxy),
)

site.add_command(export_messages)
site.add_command(resend_messages)

for command in (backup, restore, rescue):
    log.add_command(command)

for command in (files, *backups.COMMANDS):
    machine.add_command(command)
