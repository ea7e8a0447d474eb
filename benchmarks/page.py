"""Generates docs/benchmarks.md and the results table of the READMEs, optionally measuring first.

Edit the templates in ``benchmarks/document/notes``, not the generated text.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

import click

from benchmarks.document import markdown
from benchmarks.document.measure import measure_all, saved
from benchmarks.document.suite import SUITE

HERE = Path(__file__).parent
NOTES = HERE / "document" / "notes"
DOCS = HERE.parent / "docs"
SUMMARY = re.compile(r"(?<=<!-- written by make bench -->\n).*?(?=<!-- -->)", re.DOTALL)
RANGE_WORDS = {"README.md": "to", "README.zh-CN.md": "至"}
TRANSLATIONS = {"README.zh-CN.md": {"more than": "超过", "not measured": "未测量"}}


def generated() -> dict[Path, str]:
    """Return the text of each generated file, based on the saved reports."""
    reports = dict.fromkeys(benchmark.name for benchmark in SUITE) | {
        one["benchmark"]: one for one in saved()
    }
    files = {DOCS / "benchmarks.md": markdown.render((NOTES / "page.md").read_text("utf-8"), reports)}
    for readme in HERE.parent.glob("README*.md"):
        template = NOTES / readme.name.replace("README", "headline")
        table = markdown.render(template.read_text("utf-8"), reports, RANGE_WORDS[readme.name]).strip()
        for english, translated in TRANSLATIONS.get(readme.name, {}).items():
            table = table.replace(english, translated)
        files[readme] = _fill(readme.read_text("utf-8"), table.split("<!-- -->"))
    return files


def _fill(readme: str, passages: Sequence[str]) -> str:
    """Replace the README's generated passages, in order."""
    remaining = iter(passages)
    return SUMMARY.sub(lambda _: f"{next(remaining).strip()}\n", readme)


@click.command()
@click.option("--measure", "measures", is_flag=True, help="Run the benchmarks first.")
@click.option(
    "--only",
    type=click.Choice(sorted({name for benchmark in SUITE for name in (benchmark.name, benchmark.module)})),
    multiple=True,
    help="Run only this benchmark and keep the other reports. Repeatable.",
)
def main(*, measures: bool, only: Sequence[str]) -> None:
    """Generate docs/benchmarks.md and the README tables from the saved reports."""
    chosen = [benchmark for benchmark in SUITE if {benchmark.name, benchmark.module} & {*only} or not only]
    failed = measure_all(chosen) if measures or only else []
    if find_spec("matplotlib"):
        from benchmarks.document.plots import draw

        draw(
            {one["benchmark"]: one for one in saved()}["vs_torchft"], DOCS / "img" / "benchmarks-resumed.svg"
        )
    else:
        click.echo("matplotlib is not installed, so the chart was not updated; see `make bench`", err=True)
    for path, text in generated().items():
        path.write_text(text, encoding="utf-8")
    if failed:
        raise click.ClickException(f"these benchmarks failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
