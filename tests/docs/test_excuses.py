"""Tests that the manual describes whatever the generated search excuses or avoids."""

from pathlib import Path

from chaos.sim.search.model.avoided import AVOIDED
from chaos.sim.search.model.excuses import CLAUSES, EFFECTS
from chaos.sim.search.model.limitations import Limitation

DOCS = Path(__file__).parents[2] / "docs"


def test_the_manual_has_every_quotation() -> None:
    quotations = [(effect.page, effect.applies.__doc__) for effect in EFFECTS]
    quotations += [(page, sentence) for _situation, page, sentence in AVOIDED]
    pages = {page: " ".join((DOCS / f"{page}.md").read_text().split()) for page, _ in quotations}

    assert not [(page, text) for page, text in quotations if text not in pages[page]]


def test_the_limitations_do_not_grow() -> None:
    """Lower these numbers when you remove a limitation. Fix a new fault instead of raising them."""
    assert len(Limitation) <= 20
    assert len(CLAUSES) <= 40


def test_the_model_has_a_clause_for_every_limitation() -> None:
    assert {*Limitation} == {clause.limitation for clause in CLAUSES}
