"""The `dledger migrate` command group."""

import click


@click.group()
def migrate() -> None:
    """Migrate from Apache RocketMQ, either offline or while it is running."""
