"""Generates what users and operators do with a simulated cluster, and judges it with a model.

`generator` draws a `story`, `run` performs its `actions` and its `ending`, the `model` judges what
clients and operators saw, and `shrinker` shortens a story that fails. `planted` measures how
many faults of earlier releases the search finds.

See also: docs/internals/simulation.md.
"""
