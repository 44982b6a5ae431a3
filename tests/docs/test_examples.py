"""Tests that the Python programs in the manual compile and that their imports exist."""

import ast
from importlib import import_module

import pytest

from tests.docs.pages import PAGES, Page


def missing_imports(page: Page) -> list[str]:
    """Return the names that code blocks import from this project but that do not exist.

    **Raises** SyntaxError if a block is not valid Python. Top-level `await` is allowed.
    """
    missing = []
    for code in page.blocks("python"):
        tree = compile(code, page.name, "exec", ast.PyCF_ONLY_AST | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("dledger_py"):
                module = import_module(node.module or "")
                missing += [name.name for name in node.names if not hasattr(module, name.name)]
    return missing


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_python_in_the_manual_compiles_and_its_imports_exist(page: Page) -> None:
    assert [] == missing_imports(page)


def test_a_nonexistent_import_is_detected() -> None:
    text = "```python\nfrom dledger_py.client import connect, disconnect\n```\n"

    assert ["disconnect"] == missing_imports(Page("x.md", text))
