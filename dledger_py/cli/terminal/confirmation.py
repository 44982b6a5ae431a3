"""Shows what a change would cost, and asks for confirmation. See `admin.costs.check`."""

import sys
from collections.abc import Sequence
from typing import Final

import click

from dledger_py.admin.costs.check import Consequence, needing_consent
from dledger_py.cli.terminal.exits import fail
from dledger_py.cli.terminal.output import hint

FORCE: Final = click.option(
    "--force",
    is_flag=True,
    help="Do not ask for confirmation if the change drops, strands or reorders messages.",
)
NO_CONFIRMATION: Final = click.option("--force", is_flag=True, help="Do not ask for confirmation.")
DRY_RUN: Final = click.option(
    "--dry-run", is_flag=True, help="Show what would happen, and change nothing."
)


def confirm_changes(consequences: Sequence[Consequence], *, ask: bool) -> None:
    """Show the consequences of a change. With *ask*, exit unless the operator accepts its costs."""
    for consequence in consequences:
        hint(str(consequence))
    if ask and needing_consent(consequences):
        confirm("Make this change anyway?", purpose="accept this")


def confirm(question: str, *, purpose: str) -> None:
    """Exit unless the operator agrees. Without a terminal, exit and name the option --force."""
    if not sys.stdin.isatty():
        fail(f"nothing was changed; to {purpose}, run the command again with --force")
    if not click.confirm(question, err=True):
        fail("nothing was changed")


def confirm_on_terminal(question: str) -> None:
    """Exit if the operator disagrees. Without a terminal, continue without asking.

    This is only for a step that puts no message at risk, such as a pause.
    """
    # A script that redirects standard error must not wait for an answer to a hidden question.
    if sys.stdin.isatty() and sys.stderr.isatty() and not click.confirm(question, err=True):
        fail("nothing was changed")
