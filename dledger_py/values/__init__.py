"""Parses and formats the values that people type: times, durations, sizes and counts.

Invariants:
- Each kind of value has one parser, whichever option, setting, form or file it comes from.
- A parser never guesses. It raises a ValueError that quotes the value and names the cause.
- This package reads no clock. The current time arrives as an argument.

See also: docs/reference/settings.md.
"""
