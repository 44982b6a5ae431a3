"""Property files are parsed the way Java parses them."""

import pytest

from dledger_py.readers.java_properties import Property, parse_properties

SYNTAX = r"""
# a comment
! another; the next line is none
  equals=1
colon: 2
blank 3
spaced  =  4 with blanks
tab	=	5
empty=
alone
\#number = 6
two\ words = 7
sep\:arated = a=b:c
list = one;\
       two;\
  # three
path = C:\\store
letters = Caf\u00e9 \t\d \uD83D\uDE00
even = ends\\
last = 8"""


def test_every_form_of_an_entry_is_read_as_java_reads_it() -> None:
    assert {
        "equals": "1",
        "colon": "2",
        "blank": "3",
        "spaced": "4 with blanks",
        "tab": "5",
        "empty": "",
        "alone": "",
        "#number": "6",
        "two words": "7",
        "sep:arated": "a=b:c",
        "list": "one;two;# three",
        "path": "C:\\store",
        "letters": "Café \td 😀",
        "even": "ends\\",
        "last": "8",
    } == {entry.key: entry.value for entry in parse_properties(SYNTAX)}


def test_entries_record_their_line_numbers() -> None:
    text = "a=1\n\nb=2\\\n3\nc=4"

    assert (Property("a", "1", 1), Property("b", "23", 3), Property("c", "4", 5)) == (
        parse_properties(text)
    )


def test_an_xml_comment_is_not_a_comment() -> None:
    assert Property("a", "1", 2) in parse_properties("<!--\na=1\n-->")


def test_invalid_escape_is_reported_with_its_line_number() -> None:
    with pytest.raises(
        ValueError, match=r"line 2: \\u must be followed by four hexadecimal digits"
    ):
        parse_properties("a=1\npath=D:\\users\\store")
