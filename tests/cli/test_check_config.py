"""``procguard check-config`` lists the problems in a configuration file or confirms that it is valid."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from procguard.guard import config_file
from procguard.main import main

GOOD = "workers:\n- {worker_id: a, command: sleep 1}\n- {worker_id: b, command: sleep 1}\n"
BAD = "workers:\n- {worker_id: a, command: no-such-program}\nrecovery: {recovery_timeout: 0}\n"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "g.yaml"


def check(path: Path, *flags: str) -> Result:
    return CliRunner().invoke(main, ["check-config", str(path), *flags])


def test_a_valid_file_prints_a_one_line_summary_and_exits_with_0(path: Path) -> None:
    path.write_text(GOOD)
    found = check(path)
    assert (found.exit_code, found.stdout) == (0, f"{path}: valid; 2 workers (a, b), adapter mock\n")


def test_a_file_without_workers_is_valid(path: Path) -> None:
    path.write_text("")
    assert check(path).stdout == f"{path}: valid; 0 workers, adapter mock\n"


def test_an_invalid_file_prints_one_line_per_problem_and_exits_with_2(path: Path) -> None:
    path.write_text(BAD)
    found = check(path)
    assert found.exit_code == 2
    assert found.stdout == ""
    first, second = found.stderr.splitlines()
    assert first.startswith(f"{path}, line 2: workers[0].command = 'no-such-program' starts with")
    assert second.startswith(f"{path}, line 3: recovery.recovery_timeout = 0 must be greater than 0")


def test_the_elsewhere_option_skips_checks_of_local_paths(path: Path) -> None:
    """``--elsewhere`` is for a configuration file that will be used on another machine."""
    path.write_text("workers: [{worker_id: a, command: /no/such/program, working_dir: /no/such}]\n")
    assert check(path).exit_code == 2
    assert check(path, "--elsewhere").exit_code == 0


def test_a_communication_adapter_class_that_cannot_be_imported_is_an_error(path: Path) -> None:
    """The check is skipped with ``--elsewhere``, which means that the file is for another machine."""
    path.write_text("communication: {adapter_type: 'no_such_module:Adapter'}\n")
    found = check(path)
    assert found.exit_code == 2
    assert "communication.adapter_type = 'no_such_module:Adapter': no module" in found.stderr
    assert check(path, "--elsewhere").exit_code == 0


def test_enabling_the_web_dashboard_without_its_dependencies_is_an_error(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The check is skipped with ``--elsewhere``, which means that the file is for another machine."""
    path.write_text("web: {enabled: true}\n")
    assert check(path).exit_code == 0
    monkeypatch.setattr(config_file, "WEB_MODULES", ("no_such_module",))
    found = check(path)
    assert found.exit_code == 2
    assert "web.enabled = true requires no_such_module; run pip install '.[web]'" in found.stderr
    assert check(path, "--elsewhere").exit_code == 0


def test_json_output_contains_the_parsed_config_if_valid_and_the_problems_otherwise(path: Path) -> None:
    path.write_text(GOOD)
    found = check(path, "--json")
    result = json.loads(found.stdout)
    assert (found.exit_code, result["ok"], result["problems"]) == (0, True, [])
    assert [worker["worker_id"] for worker in result["config"]["workers"]] == ["a", "b"]
    path.write_text(BAD)
    found = check(path, "--json")
    result = json.loads(found.stdout)
    assert (found.exit_code, result["ok"], result["config"]) == (2, False, None)
    assert [problem["key"] for problem in result["problems"]] == [
        "workers[0].command",
        "recovery.recovery_timeout",
    ]
    assert result["problems"][1]["place"] == f"{path}, line 3"


def test_json_output_shows_the_names_but_not_the_values_of_worker_environment_variables(path: Path) -> None:
    path.write_text("workers: [{worker_id: a, command: sleep 1, env: {TOKEN: hunter2, A: b}}]\n")
    found = check(path, "--json")
    assert "hunter2" not in found.output
    assert json.loads(found.stdout)["config"]["workers"][0]["env"] == ["A", "TOKEN"]


def test_a_missing_file_exits_with_2(path: Path) -> None:
    found = check(path)
    assert found.exit_code == 2
    assert f"{path}: cannot be read (No such file or directory)" in found.stderr
    assert json.loads(check(path, "--json").stdout)["ok"] is False


def test_check_config_reports_problems_when_run_as_a_subprocess(path: Path) -> None:
    path.write_text(BAD)
    command = [sys.executable, "-m", "procguard.main", "check-config", str(path)]
    found = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert found.returncode == 2
    assert len(found.stderr.splitlines()) == 2
