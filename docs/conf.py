"""Sphinx configuration for ``make docs``."""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path

from sphinx.ext.autodoc.mock import mock

sys.path[:0] = [str(Path(__file__).parent / "_ext"), str(Path(__file__).parents[1])]

project = html_title = "ProcGuard"
copyright = "ProcGuard contributors"
release = import_module("procguard").__version__

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx_copybutton", "references"]
myst_heading_anchors = 3
highlight_language = "text"
smartquotes = False  # would turn the "--" of an option into a dash

html_theme = "furo"
html_static_path = ["_static"]
html_css_files = ["site.css"]
html_copy_source = False

autodoc_default_options = {"members": True}
autodoc_member_order = "bysource"
autodoc_inherit_docstrings = False
autodoc_preserve_defaults = True
autoclass_content = "both"
default_role = "code"
maximum_signature_line_length = 100
napoleon_use_ivar = True
toc_object_entries_show_parents = "hide"

# The site builds without the frameworks. Three adapters check a version on import, so their mocks need one.
autodoc_mock_imports = ["torch", "torchft", "lightning", "transformers", "accelerate"]
with mock(autodoc_mock_imports):
    for framework, supported in {
        "accelerate": "1.99.0",
        "lightning": "2.99.0",
        "transformers": "5.99.0",
    }.items():
        import_module(framework).__version__ = supported
        import_module(f"procguard.adapters.{framework}")

# autodoc lists only the names that a module already holds, so resolve the lazy exports.
for package in ("client", "agent", "adapters", "adapters.torchft"):
    module = import_module(f"procguard.{package}")
    vars(module).update({name: getattr(module, name) for name in module.__all__})
