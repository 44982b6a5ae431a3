"""The Sphinx configuration for `make docs`.

The source directory is the repository root, so the README is the home page and relative links mean
the same as they do in the repository. The pages are plain GitHub Markdown. This file adds what only
the site needs, such as the navigation.

See also: docs/decisions/documentation-site.md.
"""

import shutil
import sys
from pathlib import Path

from docutils import nodes
from markdown_it import MarkdownIt
from sphinx.addnodes import pending_xref

import dledger_py

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))

from tests.released.surface import MODULES as PUBLIC_MODULES  # noqa: E402

SECTIONS = {
    "Getting started": ["docs/README", "docs/guide/tutorial", "docs/guide/concepts"],
    "Guide: applications": [
        "docs/guide/applications/tasks",
        "docs/guide/applications/worker",
        "docs/guide/applications/client",
        "docs/guide/applications/*",
    ],
    "Guide: features": ["docs/guide/features/*"],
    "Guide: operations": ["docs/guide/operations/install", "docs/guide/operations/*"],
    "Guide: migration": ["docs/guide/migration/*"],
    "Reference": ["docs/reference/api/index", "docs/reference/*", "docs/release-notes"],
    "Internals": [
        "CONTRIBUTING",
        "SECURITY",
        "docs/internals/architecture",
        "docs/internals/*",
        "tests/interop/README",
        "tests/interop/grpc_clients/README",
        "tests/golden/remoting/README",
        "docs/decisions/README",
    ],
    "Internals: protocol": ["docs/internals/protocol/*"],
}
"""The sections of the sidebar. The build fails if a page is neither here nor in `SUBPAGES`."""

SUBPAGES = {
    "docs/reference/api/index": [f"docs/reference/api/{module}" for module in PUBLIC_MODULES],
    "docs/decisions/README": ["docs/decisions/*"],
}
"""The pages that the sidebar shows below another page."""

PRIVATE_CONSTRUCTOR = ":meta private-constructor:"
"""Marks a class docstring in the way that autodoc's `:meta private:` marks a member's."""

project = "dledger-py"
release = dledger_py.__version__
root_doc = "README"
include_patterns = ["*.md", "docs/**", "tests/**/README.md"]
exclude_patterns = [".*", "**/.*", "**/node_modules", "build", "data", "dist"]
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinxcontrib.mermaid"]

myst_heading_anchors = 6
myst_fence_as_directive = ["mermaid"]
highlight_language = "text"

autodoc_member_order = "bysource"
autodoc_default_options = {
    "members": True,
    "undoc-members": True,
    "show-inheritance": True,
    # Show inherited members, except for those of these built-in classes.
    "inherited-members": "BaseException, OSError, int, str, tuple",
}
maximum_signature_line_length = 100

html_theme = "furo"
html_title = f"{project} {release}"
html_copy_source = False
html_show_copyright = False


def add_navigation(app, page, source):
    """Append the tables of contents that form the sidebar to the source of a page."""
    sections = SECTIONS if page == root_doc else {}
    for caption, pages in sections.items():
        source[0] += _toctree(pages, f":caption: {caption}")
    if page in SUBPAGES:
        source[0] += _toctree(SUBPAGES[page])


def _toctree(pages, *options):
    entries = [f"/{page}" for page in pages]
    return "\n".join(["\n\n```{toctree}", ":hidden:", ":glob:", *options, "", *entries, "```\n"])


def replace_directory_links(app, doctree):
    """Replace each link to a directory with its text and path, as the site has no file browser.

    A link to a directory that does not exist is left unchanged, so that it fails the build.
    """
    page_directory = (ROOT / app.env.docname).parent
    for link in list(doctree.findall(pending_xref)):
        if link["reftype"] != "myst" or link["refdomain"] == "doc":
            continue
        target = (page_directory / link["reftarget"]).resolve()
        if target.is_dir():
            path = nodes.literal(text=f"{target.relative_to(ROOT)}/")
            location = [nodes.Text(" ("), path, nodes.Text(" in the repository)")]
            link.replace_self([*link.children, *location])


def render_docstring(app, kind, name, value, options, lines):
    """Render a docstring as Markdown, because autodoc would read it as reStructuredText."""
    text = "\n".join(line for line in lines if line != PRIVATE_CONSTRUCTOR)
    html = MarkdownIt("commonmark", {"html": False}).enable("table").render(text)
    if html:
        lines[:] = [".. raw:: html", "", *(f"   {line}" for line in html.splitlines()), ""]


def hide_private_constructor(app, kind, name, value, options, signature, return_annotation):
    """Omit the arguments of a class that only the library instantiates."""
    if kind == "class" and PRIVATE_CONSTRUCTOR in (value.__doc__ or ""):
        return "", None
    return None


def copy_home_page(app, error):
    """Copy the README's page to `index.html`, which web servers use as the home page."""
    if error is None:
        shutil.copyfile(app.outdir / f"{root_doc}.html", app.outdir / "index.html")


def setup(app):
    """Register the functions above with Sphinx."""
    app.connect("source-read", add_navigation)
    app.connect("doctree-read", replace_directory_links)
    app.connect("autodoc-process-docstring", render_docstring)
    app.connect("autodoc-process-signature", hide_private_constructor)
    app.connect("build-finished", copy_home_page)
