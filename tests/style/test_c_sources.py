"""Tests that the C code behaves the same with any Python's headers, so one wheel fits all.

`make suite NAME=wheel` verifies this with real interpreters.
"""

import re
from pathlib import Path

FOLDER = Path(__file__).resolve().parents[2] / "dledger_py" / "native"
COMMENT = re.compile(r"/\*.*?\*/", re.DOTALL)
CODE = "\n".join(COMMENT.sub("", file.read_text()) for file in sorted(FOLDER.glob("*.[ch]")))

# The limited API functions that Python 3.11's headers rename under PY_SSIZE_T_CLEAN.
FORMAT_FUNCTION = re.compile(
    r"\b(PyArg_(?:Va)?Parse\w*|Py_(?:Va)?BuildValue|PyObject_Call(?:Function|Method))\("
)


def test_no_macro_returns_a_constant_without_a_reference() -> None:
    """Some headers assume that None, True and False are immortal, but in Python 3.11 they are not.

    Write `return Py_NewRef(Py_None)` instead of the macro.
    """
    assert [] == re.findall(r"\bPy_RETURN_\w+", CODE)


def test_functions_with_a_format_are_called_by_their_size_t_names() -> None:
    renamed = re.findall(r"^#define (\w+) _\1_SizeT$", CODE, re.MULTILINE)

    assert set(FORMAT_FUNCTION.findall(CODE)) == set(renamed)


def test_only_the_shared_header_includes_python() -> None:
    """The shared header selects the limited API before it includes Python.h."""
    assert 1 == CODE.count("<Python.h>")
