"""The exception raised for a malformed filter expression."""

from attrs import define


@define(eq=False, slots=False)
class FilterError(ValueError):
    """The expression is malformed. `line` and `column` are 1-based; columns count characters."""

    reason: str
    line: int
    column: int

    def __str__(self) -> str:
        return f"line {self.line}, column {self.column}: {self.reason}"
