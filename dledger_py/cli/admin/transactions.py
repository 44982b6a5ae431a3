"""The `dledger admin` commands that list, resume and discard expired transactions."""

from typing import Final

import click

from dledger_py.admin.broker_groups import settings
from dledger_py.admin.messages import expired_transactions as expired
from dledger_py.admin.messages.expired_transactions import ExpiredTransaction
from dledger_py.admin.requests.missing_groups import qualified
from dledger_py.cli.admin.command_group import (
    admin,
    common_options,
    report_missing_hosts,
    run_admin,
)
from dledger_py.cli.options.connection import run_client
from dledger_py.cli.options.timestamps import as_timestamp, format_timestamp
from dledger_py.cli.terminal.confirmation import DRY_RUN, NO_CONFIRMATION, confirm
from dledger_py.cli.terminal.exits import fail
from dledger_py.cli.terminal.output import print_json, print_result, print_table, say
from dledger_py.client import Client
from dledger_py.remoting.commands.transactions import EXPIRED_TOPIC

_ID: Final = click.option(
    "-i", "--msgId", "message_id", help="The transaction's id, as shown by expiredTransactions."
)
_ALL: Final = click.option("--all", "is_all", is_flag=True, help="Act on all that are listed.")


@admin.command("expiredTransactions")
@common_options
def list_expired(as_json: bool) -> None:
    """List the expired transactions (not in mqadmin).

    Their messages are kept until you resume or discard them.
    """
    transactions = _read()
    if as_json:
        print_json([_as_json(transaction) for transaction in transactions])
    elif transactions:
        headings = ["Id", "Expired", "Topic", "Producer Group", "Keys", "Message Id"]
        print_table(headings, [_as_row(transaction) for transaction in transactions])
    else:
        say(qualified("there are no expired transactions"))


@admin.command("resumeTransaction")
@common_options
@_ID
@_ALL
def resume_transaction(as_json: bool, message_id: str | None, is_all: bool) -> None:
    """Recheck expired transactions (not in mqadmin).

    The broker asks a client of the producer group for the outcome, so start one that can tell.
    """
    _require_one(message_id, is_all)
    if message_id is not None:
        address = run_admin(settings.resume_transaction, message_id)
        text = f"{address} will check transaction {message_id} with its producer again"
        print_result({"messageId": message_id, "broker": address}, text, as_json=as_json)
        return
    transactions = _read()
    run_admin(expired.resume, transactions)
    text = f"resumed {_counted(transactions)}"
    print_result({"resumed": len(transactions)}, text, as_json=as_json)


@admin.command("discardTransactions")
@common_options
@_ID
@_ALL
@DRY_RUN
@NO_CONFIRMATION
def discard_transactions(
    as_json: bool, message_id: str | None, is_all: bool, dry_run: bool, force: bool
) -> None:
    """Discard expired transactions (not in mqadmin).

    Their messages are never delivered.
    """
    _require_one(message_id, is_all)
    transactions = [found for found in _read() if message_id in (None, found.id)]
    if message_id is not None and not transactions:
        fail(f"{message_id!r} is not in the list of dledger admin expiredTransactions")
    if transactions and not dry_run:
        if not force:
            question = f"Discard {_counted(transactions)}?"
            confirm(question, purpose=f"discard {_counted(transactions)}")
        run_admin(expired.discard, transactions)
    text = f"{'would discard' if dry_run else 'discarded'} {_counted(transactions)}"
    print_result({"discarded": len(transactions), "dryRun": dry_run}, text, as_json=as_json)


def _require_one(message_id: str | None, is_all: bool) -> None:
    if is_all == (message_id is not None):
        raise click.UsageError("specify either --msgId or --all")


def _read() -> list[ExpiredTransaction]:
    async def read(client: Client) -> list[ExpiredTransaction]:
        return [transaction async for transaction in expired.expired_transactions(client)]

    report_missing_hosts(EXPIRED_TOPIC)
    return run_client(read)


def _counted(transactions: list[ExpiredTransaction]) -> str:
    return f"{len(transactions):,} expired transaction{'s' * (len(transactions) != 1)}"


def _as_row(transaction: ExpiredTransaction) -> tuple[str, ...]:
    return (
        transaction.id,
        format_timestamp(as_timestamp(transaction.expired_at)),
        transaction.topic,
        transaction.producer_group,
        " ".join(transaction.keys),
        transaction.message_id,
    )


def _as_json(transaction: ExpiredTransaction) -> dict[str, object]:
    return {
        "id": transaction.id,
        "brokerName": transaction.queue.broker,
        "expiredTimestamp": as_timestamp(transaction.expired_at),
        "topic": transaction.topic,
        "producerGroup": transaction.producer_group,
        "keys": list(transaction.keys),
        "messageId": transaction.message_id,
    }
