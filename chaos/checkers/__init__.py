"""History checkers: pure functions that find violations in what clients observed."""
