"""Renders a report as one HTML file, into which the dashboard's styles and modules are inlined.

It only reads the dashboard's files, so it does not need the ``web`` extra.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from hashlib import sha256
from pathlib import Path

import msgspec

from procguard.report.store import PAGE_TITLE
from procguard.report.totals import Report, losses

ASSETS = Path(__file__).parents[1] / "web" / "page"
MODULES = ("vendor/htm-preact.js", "format.js", "report.js")
LICENSES = ("vendor/preact-LICENSE.txt", "vendor/htm-LICENSE.txt")
_START = 'import "report.js";'


def render_page(report: Report) -> str:
    """Return the page, which consists of ASCII characters."""
    # A module in a data URL cannot resolve relative imports.
    modules = {name: _url("javascript", _asset(name).replace('from "./', 'from "')) for name in MODULES}
    imports = json.dumps({"imports": modules})
    style = re.sub(r"@font-face \{.*?\}", "", _asset("style.css"), flags=re.DOTALL) + _asset("report.css")
    hashes = " ".join(
        f"'sha256-{b64encode(sha256(s.encode()).digest()).decode()}'" for s in (imports, _START)
    )
    # Without "<", no name or message can end the element that holds the data.
    data = json.dumps({"report": msgspec.to_builtins(report), "losses": losses(report)}).replace(
        "<", "\\u003c"
    )
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy"
  content="default-src 'none'; style-src data:; img-src data:; script-src data: {hashes}">
{PAGE_TITLE}
<link rel="icon" href="data:,">
<link rel="stylesheet" href="{_url("css", style)}">
<link rel="license" title="Preact and htm" href="{_url("plain", "".join(map(_asset, LICENSES)))}">
<script type="importmap">{imports}</script>
<script type="application/json" id="data">{data}</script>
<script type="module">{_START}</script>
</head>
<body>
<div id="app"></div>
<noscript>This page needs JavaScript. <code>procguard report DIR</code> prints it as text.</noscript>
</body>
</html>
"""


def _asset(name: str) -> str:
    return (ASSETS / name).read_text(encoding="utf-8")


def _url(subtype: str, text: str) -> str:
    return f"data:text/{subtype};charset=utf-8;base64,{b64encode(text.encode()).decode()}"
