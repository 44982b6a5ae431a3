"""Fault injection, simulators, and checkers for the results. This package is not distributed."""
