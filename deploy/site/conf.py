"""Sphinx's settings for the manual's site. The source folder is the top of the tree."""

import runpy
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))

project = "repl"
release = runpy.run_path(str(HERE.parents[1] / "repl/__init__.py"))["__version__"]
extensions = ["myst_parser", "site_pages", "site_links", "site_diagrams"]
root_doc = "docs/README"
source_suffix = {".md": "markdown"}
exclude_patterns = [".*", "build", "debian", "dist"]
templates_path = ["templates"]

# The pages are written for GitHub. MyST's additions would hide a line that begins with "%", and
# smart quotes would turn the "--" of an option into a dash.
myst_disable_syntax = ["myst_block_break", "myst_line_comment", "myst_role", "myst_target"]
myst_heading_anchors = 6
smartquotes = False
highlight_language = "text"
# A block with placeholders is valid in no language, and GitHub allows a heading to skip a level.
suppress_warnings = ["misc.highlighting_failure", "myst.header"]

html_theme = "furo"
html_title = f"repl {release}"
html_static_path = ["static"]
html_css_files = ["manual.css"]
html_additional_pages = {"index": "first-page.html"}
html_copy_source = False
html_use_index = False
html_show_copyright = False
html_scaled_image_link = False
html_search_scorer = str(HERE / "search-order.js")
# An excerpt is fetched by a script, which browsers refuse on file://.
html_show_search_summary = False
