"""Sphinx's settings for `make docs`.

The source folder is the repository's root, so a relative link means the same in the site as in a checkout.
"""

import re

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
html_static_path = ["manual.css"]
html_extra_path = ["index.html"]
html_search_scorer = "docs/site/scorer.js"
html_copy_source = False
html_show_copyright = False
html_use_index = False


class HostSessionLexer(BashSessionLexer):
    """Recognises prompts such as ``host1#`` and ``laptop$``, which Pygments would show as output."""

    _ps1rgx = re.compile(r"(\w*[#$] )(.*\n?)")


def setup(app: Sphinx) -> None:
    """Register the lexer for ``console`` blocks."""
    app.add_lexer("console", HostSessionLexer)
