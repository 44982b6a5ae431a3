"""The list of all `dledger` commands. Import any new command module here."""

from dledger_py.cli import (  # noqa: F401 (importing them registers their commands)
    broker_commands,
    chunk_commands,
    client_commands,
    dead_letter_commands,
    group_commands,
    job_action_commands,
    job_commands,
    machine_backup_commands,
    member_commands,
    message_commands,
    migrate_import_command,
    migrate_live_commands,
    offset_commands,
    policy_commands,
    quota_commands,
    removal_command,
    repair_command,
    resize_command,
    retention_commands,
    retire_command,
    spread_command,
    state_commands,
    topic_commands,
    user_commands,
    work_queue_commands,
)
from dledger_py.cli.access_group import access
from dledger_py.cli.admin_group import admin
from dledger_py.cli.backup_commands import backup, rescue, restore
from dledger_py.cli.cluster_commands import cluster
from dledger_py.cli.connection import use
from dledger_py.cli.console_command import console
from dledger_py.cli.consume_command import consume
from dledger_py.cli.definition_commands import export_definitions, import_definitions
from dledger_py.cli.dev_command import dev
from dledger_py.cli.events_command import events
from dledger_py.cli.health_command import health
from dledger_py.cli.log_commands import log
from dledger_py.cli.machine_commands import machine
from dledger_py.cli.machine_files_command import files
from dledger_py.cli.migrate_group import migrate
from dledger_py.cli.send_command import send
from dledger_py.cli.server_commands import broker, namesrv, proxy
from dledger_py.cli.site_commands import site
from dledger_py.cli.site_export_commands import export_messages, resend_messages
from dledger_py.cli.worker_command import worker

COMMANDS = (
    *(dev, cluster, send, consume, worker, use, health, events, console, admin, access, log),
    *(export_definitions, import_definitions, migrate, machine, site, broker, namesrv, proxy),
)

site.add_command(export_messages)
site.add_command(resend_messages)

for command in (backup, restore, rescue):
    log.add_command(command)

for command in (files, *machine_backup_commands.COMMANDS):
    machine.add_command(command)
