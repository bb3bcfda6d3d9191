"""Sphinx's settings for `make docs`.

The source folder is the repository's root, so a relative link means the same in the site as in a checkout.
"""

project = "meshd"
extensions = ["myst_parser"]
root_doc = "docs/index"
include_patterns = ["*.md", "docs", "docs/**"]
myst_heading_anchors = 4
highlight_language = "none"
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
