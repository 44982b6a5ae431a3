"""Reads the output of commands."""

import json


def lines(text: str) -> list[str]:
    """Return the lines of the output without their alignment padding."""
    return [" ".join(line.split()) for line in text.splitlines()]


def counts(run, group):
    """Return the states that have any messages."""
    (progress,) = json.loads(run(f"admin consumerProgress -g {group} --json").out)
    keys = ("ready", "inFlight", "retrying", "blocked", "scheduled", "dead")
    return {key: count for key in keys if (count := progress["states"][key])}
