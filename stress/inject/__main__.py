"""``python -m stress.inject``: draws functions that real jobs run, and makes each of them raise in turn."""

from __future__ import annotations

import random
import re
import shutil
import tempfile
from collections import Counter
from contextlib import closing
from pathlib import Path

import click

from stress.inject.jobs import JOBS, TIMEOUT_S, Runner
from stress.inject.sites import OBSERVES, Outcome, Site, problem_of, training_problem


@click.command()
@click.option("--job", "names", type=click.Choice(list(JOBS)), multiple=True, help="[default: all]")
@click.option("--sites", "count", default=200, show_default=True, help="How many sites to draw.")
@click.option("--seed", type=int, help="[default: a new one]")
@click.option("--match", default="", help="Draw only the sites whose line matches this regular expression.")
@click.option("--list", "lists", is_flag=True, help="Print the sites, and inject nothing.")
@click.option("--timeout", default=TIMEOUT_S, show_default=True, help="Seconds until a job counts as hung.")
def main(
    *, names: tuple[str, ...], count: int, seed: int | None, match: str, lists: bool, timeout: float
) -> None:
    """Inject errors into ProcGuard's own functions. If a job ends wrongly, keep the logs and exit with 1."""
    seed = random.randrange(10**6) if seed is None else seed
    directory = Path(tempfile.mkdtemp(prefix="inject-"))
    click.echo(f"Seed {seed}, in {directory}")
    results = Counter[tuple[str, str]]()
    with closing(Runner(directory, names or JOBS, timeout)) as runner:
        references = {name: runner.run(name, is_reference=True) for name in names or JOBS}
        sites = [(name, site) for name in references for site in _survey(runner, name, references[name])]
        sites = [(name, site) for name, site in sites if re.search(match, _describe(name, site))]
        if lists:
            click.echo("\n".join(_describe(name, site) for name, site in sites))
            sites = []
        for name, site in random.Random(seed).sample(sites, min(count, len(sites))):
            outcome = runner.run(name, site)
            result = problem_of(site.kind, outcome, references[name]) or "ok"
            if not outcome.reached:  # whether some functions run depends on timing
                result = "not reached"
            results[site.kind, result] += 1
            click.echo(f"{runner.last_directory.name}: {_describe(name, site)}: {result}")
    for (kind, result), number in sorted(results.items()):
        click.echo(f"{number:4} {kind}: {result}")
    if any(result not in ("ok", "not reached") for _, result in results):
        raise SystemExit(1)
    shutil.rmtree(directory)


def _survey(runner: Runner, name: str, reference: Outcome) -> list[Site]:
    """Return the sites that a job reaches without an error, and print the share of each kind."""
    outcome = runner.run(name)
    if problem := training_problem(OBSERVES, outcome, reference):
        raise click.ClickException(f"without an injected error, {problem}; see {runner.last_directory}")
    kinds = Counter(site.kind for site in outcome.reached if site.scope == "everywhere")
    shares = ", ".join(f"{kind} {number / kinds.total():.0%}" for kind, number in sorted(kinds.items()))
    click.echo(f"{name} has {kinds.total()} sites: {shares}")
    return outcome.reached


def _describe(name: str, site: Site) -> str:
    return f"{name} {site.scope} {site.function} [{site.kind}, {site.part or 'no boundary'}]"


if __name__ == "__main__":
    main()
