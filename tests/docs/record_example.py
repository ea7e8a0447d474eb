"""``python -m tests.docs.record_example``: put the output of ``make example`` and its report in the READMEs.

Run it on an idle machine. It needs Transformers, Chromium and pngquant.
"""

from __future__ import annotations

import subprocess
import sys

from tests.docs.pages import code_blocks, text_of
from tests.harness.process import REPOSITORY
from tests.web import browser as browsers
from tests.web.screenshots import take

JOB = REPOSITORY / "build" / "example" / "procguard-run"
WIDTH, CARD_PADDING = 1200, 14


def record_output() -> None:
    command = sys.executable, "examples/compare_with_torchrun.py"
    output = subprocess.check_output(command, cwd=REPOSITORY, text=True)
    print(output, end="")
    for page in ("README.md", "README.zh-CN.md"):
        (previous,) = (block for block in code_blocks(page, "text") if "finetune.py" in block)
        (REPOSITORY / page).write_text(text_of(page).replace(previous, output), encoding="utf-8")


def record_report() -> None:
    # Unlike the job's own report.html, this page shows a relative path.
    command = sys.executable, "-m", "procguard.main", "report", "run1", "--html"
    (report := JOB / "report.html").write_bytes(subprocess.check_output(command, cwd=JOB))
    look = {"viewport": {"width": WIDTH, "height": 400}, "device_scale_factor": 1.5}
    with browsers.chromium() as browser, browsers.page(browser, **look) as page:
        page.goto(report.as_uri())
        first_table = page.get_by_text("Root causes", exact=True).bounding_box()
        page.set_viewport_size({"width": WIDTH, "height": round(first_table["y"]) - CARD_PADDING})
        take(page, "example-report")


if __name__ == "__main__":
    if reason := browsers.missing():
        sys.exit(reason)
    record_output()
    record_report()
