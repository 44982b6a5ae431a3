"""Tests that every place which introduces the product describes it in the same words."""

import tomllib

import pytest

from tests.docs.pages import ROOT

DESCRIPTION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["description"]


@pytest.mark.parametrize(
    "path",
    [
        "README.md",
        "docs/README.md",
        "dledger_py/__init__.py",
        "dledger_py/cli/main.py",
        "deploy/Containerfile",
        "deploy/helm/dledger/Chart.yaml",
    ],
)
def test_the_product_is_described_as_in_the_packages_metadata(path: str) -> None:
    text = " ".join((ROOT / path).read_text().replace("**", "").split())

    assert DESCRIPTION.lower() in text.lower()
