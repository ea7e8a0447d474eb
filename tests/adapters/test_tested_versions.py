"""The support matrix has the tested versions. A newer one runs, and gets one line per job."""

from __future__ import annotations

import importlib
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from procguard.adapters import tested_versions
from procguard.adapters.tested_versions import TESTED, minor_release, warn_of_untested_versions

MATRIX = Path(__file__).parents[2] / "docs/reference/support-matrix.md"


def test_the_support_matrix_has_exactly_the_tested_versions():
    section = MATRIX.read_text(encoding="utf-8").partition("## Versions")[2].partition("\n## ")[0]
    _, *rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| ")]
    assert rows == [[value or "Not supported" for value in releases] for releases in TESTED.values()]


@pytest.mark.parametrize("package", TESTED)
def test_the_support_matrix_names_no_release_outside_the_tested_range(package):
    releases = TESTED[package]
    lists = re.findall(rf"{releases.title} ((?:[\d.]+(?:, | and )?)+)", MATRIX.read_text(encoding="utf-8"))
    for version in re.findall(r"\d[\d.]+", " ".join(lists)):
        assert minor_release(releases.oldest) <= minor_release(version) <= minor_release(releases.newest)


@pytest.fixture
def lines_of_process(monkeypatch, caplog):
    """Return a function that imitates a new worker with two trainings, and returns what it logs."""

    def run(versions, **variables):
        caplog.clear()
        with monkeypatch.context() as patch:
            patch.setattr(tested_versions, "_named", set())
            for package in TESTED:
                patch.setitem(sys.modules, package, SimpleNamespace(__version__=versions.get(package)))
            for name, value in variables.items():
                patch.setenv(name, str(value))
            warn_of_untested_versions()
            warn_of_untested_versions()
        return caplog.messages

    return run


@pytest.mark.parametrize("version", ["2.9.1+cpu", f"{TESTED['torch'].newest}.9", "unknown", None])
def test_a_version_that_is_not_a_newer_minor_release_gets_no_line(version, lines_of_process):
    assert lines_of_process({"torch": version}) == []


def test_one_line_names_all_newer_versions(lines_of_process):
    (line,) = lines_of_process({"torch": "2.100.0a0+git1", "transformers": "19.0.0", "accelerate": "1.3.0"})
    assert "PyTorch 2.100.0a0+git1" in line
    assert "Transformers 19.0.0" in line
    assert "Accelerate" not in line
    assert "--rehearse" in line


@pytest.mark.parametrize("variable", ["RANK", "REPLICA_GROUP_ID", "TORCHELASTIC_RESTART_COUNT"])
def test_other_ranks_replicas_and_attempts_print_nothing(variable, lines_of_process):
    assert lines_of_process({"torch": "19.0"}, **{variable: 1}) == []


def test_under_the_launcher_the_first_attempt_that_trains_prints_the_line(lines_of_process, tmp_path):
    variables = {"PROCGUARD_LAUNCH_DIRECTORY": tmp_path, "TORCHELASTIC_RESTART_COUNT": 1}
    assert len(lines_of_process({"torch": "19.0"}, **variables)) == 1
    assert lines_of_process({"torch": "19.0"}, **variables) == []


def test_the_line_is_printed_if_the_launch_directory_is_missing(lines_of_process, tmp_path):
    assert len(lines_of_process({"torch": "19.0"}, PROCGUARD_LAUNCH_DIRECTORY=tmp_path / "deleted")) == 1


def test_a_failure_to_print_the_line_does_not_reach_the_script(
    lines_of_process, monkeypatch, internal_errors
):
    monkeypatch.setattr(tested_versions._log, "filters", [lambda record: 1 / 0])
    (line,) = lines_of_process({"torch": "19.0"})
    assert "internal error" in line and internal_errors()


@pytest.mark.integration
@pytest.mark.parametrize("package", ["accelerate", "lightning", "transformers"])
def test_an_adapter_for_replicas_accepts_a_new_major_release(package, monkeypatch):
    pytest.importorskip(package)
    adapter = importlib.import_module(f"procguard.adapters.{package}")
    monkeypatch.setattr(sys.modules[package], "__version__", "19.0.0.dev0")
    assert importlib.reload(adapter).__all__
