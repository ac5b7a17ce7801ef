"""Configuration of the documentation build."""

from __future__ import annotations

from kvserver import __version__

project = "kvserver"
author = copyright = "The kvserver authors"
version = release = __version__
extensions = [
    "myst_parser",
    "sphinx_copybutton",
    "sphinx_external_toc",
]
myst_enable_extensions = ["colon_fence", "deflist"]
myst_heading_anchors = 3
copybutton_prompt_text = "$ "
html_theme = "furo"
html_static_path = ["_static"]
html_css_files = ["pages.css"]
html_title = f"kvserver {__version__}"
exclude_patterns = ["_build"]
smartquotes = False  # they would turn the -- of a flag into a dash
nitpicky = True
