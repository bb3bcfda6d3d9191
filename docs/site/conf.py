"""Sphinx's settings for `make docs`.

The source folder is the repository's root, so a relative link means the same in the site as in a checkout.
"""

import json
import re
from pathlib import Path

from docutils import nodes
from pygments.lexers.shell import BashSessionLexer
from sphinx.application import Sphinx

project = "meshd"
extensions = ["myst_parser"]
root_doc = "docs/index"
include_patterns = ["*.md", "docs", "docs/**", "tests", "tests/README.md"]
myst_heading_anchors = 4
suppress_warnings = ["misc.highlighting_failure"]  # Pygments knows Terraform's HCL, but not Nomad's
smartquotes = False  # they would turn the two hyphens of an option into a dash

html_theme = "furo"
html_title = "meshd manual"
html_css_files = ["manual.css"]
html_js_files = ["tables.js"]
html_static_path = ["manual.css", "tables.js"]
html_extra_path = ["index.html"]
html_search_scorer = "docs/site/scorer.js"
html_copy_source = False
html_show_copyright = False
html_use_index = False


class HostSessionLexer(BashSessionLexer):
    """Recognises prompts such as ``host1#`` and ``laptop$``, which Pygments would show as output."""

    _ps1rgx = re.compile(r"(\w*[#$] )(.*\n?)")


def list_sections(app: Sphinx, page: str) -> list[tuple[str, str, str]]:
    """Return the id, the heading and the text of each section of a page, without its subsections."""
    found = []
    for section in app.env.get_doctree(page).findall(nodes.section):
        heading, *body = (each.astext() for each in section.children if not isinstance(each, nodes.section))
        found.append((section["ids"][0], heading, " ".join(body)))
    return found


def add_sections_to_search(app: Sphinx, page: str, *_: object) -> None:
    """Give the search page the text of all sections (scorer.js), because Sphinx's index has only pages."""
    if page == "search":
        sections = {each: list_sections(app, each) for each in sorted(app.env.found_docs)}
        script = Path(app.outdir, "_static", "sections.js")
        script.parent.mkdir(exist_ok=True)
        script.write_text(f"var SECTIONS = {json.dumps(sections)};\n")
        app.add_js_file(script.name)


def setup(app: Sphinx) -> None:
    """Register the lexer for ``console`` blocks, and the search for sections."""
    app.add_lexer("console", HostSessionLexer)
    app.connect("html-page-context", add_sections_to_search)
