"""Tests that the manual allows whatever the generated search excuses or avoids."""

from pathlib import Path

from chaos.sim.search.model.excuses import AVOIDED, EXCUSES

DOCS = Path(__file__).parents[2] / "docs"


def test_the_manual_has_every_quotation() -> None:
    quotations = [(excuse.page, excuse.applies.__doc__) for excuse in EXCUSES]
    quotations += [(page, sentence) for _situation, page, sentence in AVOIDED]
    pages = {page: " ".join((DOCS / f"{page}.md").read_text().split()) for page, _ in quotations}

    assert not [(page, text) for page, text in quotations if text not in pages[page]]
