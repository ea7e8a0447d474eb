"""Each trial, fold and stage of a script has the result that it has without ProcGuard, on three ranks."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path

import pytest
from click.testing import CliRunner

pytest.importorskip("optuna")

from procguard.main import main
from tests.adapters.torch.one_world.worlds import World, results_in, serving
from tests.harness.job import TORCHRUN, Job
from tests.harness.waiting import lines

pytestmark = pytest.mark.integration
SCRIPT = Path(__file__).with_name("trainings_script.py")
RANKS = 3
LAST = {"pruning": 4, "sqlite": 4, "stages": 3, "smaller_batch": 3, "folds": 3, "found_batch_size": 2}


@pytest.fixture(scope="module")
def server():
    with serving("lightning.pytorch", "transformers.trainer", "optuna", "sqlalchemy.orm") as server:
        yield server


@pytest.fixture(scope="module")
def plain(server, tmp_path_factory):
    @cache
    def results(kind):
        with Job(tmp_path_factory.mktemp("plain")) as job:
            return World(job, server, "trainings", kind).result("plain", RANKS)

    return results


def assert_like(expected, directory, kind, kills):
    lost = list(map(str, kills)) if kind == "sqlite" else []
    expected = [{number: own[number] for number in own if number not in lost} for own in expected]
    assert results_in(directory, RANKS) == expected
    assert all((directory / f"killed-{number}").exists() for number in kills)
    first_steps = [line for line in lines(directory / "steps-0") if line.endswith(" 1")]
    assert len(first_steps) == LAST[kind], "a training has started over"


@pytest.mark.subset("stages-True", "folds-True")
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("kind", LAST)
def test_each_training_keeps_its_result_with_kills_in_the_second_and_the_last(
    job, server, plain, kind, is_killed
):
    world = World(job, server, "trainings", kind)
    kills = sorted({2, LAST[kind]}) if is_killed else []
    for _ in range(len(kills) + 1):
        codes = world.attempt("job", RANKS, CHECKPOINTS="run", KILLS=",".join(map(str, kills)))
    assert codes == [0] * RANKS, job.logs()
    assert_like(plain(kind), job.directory / "job", kind, kills)
    check_commands(job.directory / "job" / "run", LAST[kind])


def check_commands(directory, count):
    def run(verb, *words):
        result = CliRunner().invoke(main, ["checkpoints", verb, str(directory), *words])
        assert result.exit_code == 0, result.output
        return result.output

    assert len(json.loads(run("list", "--json"))["later_trainings"]) == count - 1
    assert f"Training {count}, in" in run("list")
    assert f"training {count}, step" in run("verify")
    assert f"training-{count}" in run("export", str(directory.parent / "model.safetensors"))


@pytest.mark.release
@pytest.mark.parametrize("kind", ["pruning", "sqlite", "folds"])
def test_the_launcher_ends_with_torchruns_results(job, kind):
    options = "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={RANKS}"
    reference = job.directory / "torchrun"
    reference.mkdir()
    job.launch(SCRIPT, *options, arguments=[kind], launcher=TORCHRUN, cwd=reference).finish()
    killed = 2 if kind == "sqlite" else LAST[kind]
    options += "--checkpoint-dir=run", "--auto-prepare"
    output = job.launch(SCRIPT, *options, arguments=[kind], KILLS=killed).finish()
    assert_like(results_in(reference, RANKS), job.directory, kind, [killed])
    assert "Choose a name" not in output and "not saved" not in output, output
    check_commands(job.directory / "run", LAST[kind])
