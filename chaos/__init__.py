"""Fault injection, simulators, and checkers for the results. Releases omit this package."""
