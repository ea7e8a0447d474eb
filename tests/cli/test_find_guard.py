"""How the CLI finds a running guard's control socket: by flag, environment variable or registry.

A guard is ProcGuard's process supervisor. Each running guard registers in a runtime directory (the registry).
Its control socket is normally next to its state file, whose path is set in the guard's config file.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from procguard.env import guard_folders
from procguard.errors import GuardUnreachable, UsageError
from procguard.guard.cli.find_guard import find_guard, sole_running_guard
from procguard.guard.control.socket_file import PATH_BYTES_MAX
from tests.guard.fake_guard import fake_guard


def config_directory(short_dir: Path, name: str) -> Path:
    (short_dir / name).mkdir()
    (short_dir / name / "g.yaml").write_text("state: {state_file: s.json}\n")
    return short_dir / name


def test_the_only_running_guard_is_found_without_flags(short_dir: Path) -> None:
    assert sole_running_guard() is None
    with fake_guard(short_dir, folders=guard_folders()) as (server, _):
        assert find_guard() == server.path
    with pytest.raises(GuardUnreachable, match=r"no guard is running .*`procguard --config FILE`"):
        find_guard()


def test_a_flag_must_select_the_guard_if_several_are_running(short_dir: Path) -> None:
    one, other = config_directory(short_dir, "one"), config_directory(short_dir, "other")
    with (
        fake_guard(one, config=one / "g.yaml", folders=guard_folders()) as (server, _),
        fake_guard(other, folders=guard_folders()) as (server_without_config, _),
    ):
        with pytest.raises(UsageError, match="2 guards") as error:
            find_guard()
        assert f"\n  --config {one / 'g.yaml'}   (pid {os.getpid()}, since 20" in str(error.value)
        assert f"\n  --socket {server_without_config.path}   (pid" in str(error.value)
        assert find_guard(config=str(one / "g.yaml")) == server.path
        assert find_guard(socket=str(server.path)) == server.path


def test_the_socket_flag_overrides_the_environment_variable_and_conflicts_with_the_config_flag(
    short_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PROCGUARD_GUARD_SOCKET", "/from/variable")
    assert find_guard() == Path("/from/variable")
    assert find_guard(socket="/from/flag") == Path("/from/flag")
    with pytest.raises(UsageError, match="--config and --socket"):
        find_guard(config="g.yaml", socket="/from/flag")


def test_a_guard_is_found_after_its_config_file_has_become_invalid(short_dir: Path) -> None:
    config = config_directory(short_dir, "one") / "g.yaml"
    with fake_guard(short_dir, config=config, folders=guard_folders()) as (server, _):
        config.write_text("workers: [")
        (short_dir / "link.yaml").symlink_to(config)
        assert find_guard(config=str(config)) == server.path
        assert find_guard(config=str(short_dir / "link.yaml")) == server.path


def test_guards_that_share_a_config_are_distinguished_by_their_expanded_state_file_paths(
    short_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The config's state file is ``${JOB}/s.json``, so the environment variable ``JOB`` selects a guard."""
    config = short_dir / "job.yaml"
    config.write_text("state: {state_file: '${JOB}/s.json'}\n")
    (short_dir / "a").mkdir()
    (short_dir / "b").mkdir()
    with fake_guard(short_dir / "a", config=config, folders=guard_folders()) as (a, _):
        assert find_guard(config=str(config)) == a.path, "without JOB, the only guard is selected"
        monkeypatch.setenv("JOB", "b")
        with pytest.raises(GuardUnreachable, match=rf"b/s.json.sock(?s:.*)\n  --socket {a.path}   \(pid"):
            find_guard(config=str(config))
        with fake_guard(short_dir / "b", config=config, folders=guard_folders()) as (b, _):
            assert find_guard(config=str(config)) == b.path
            monkeypatch.setenv("JOB", "a")
            assert find_guard(config=str(config)) == a.path
            monkeypatch.delenv("JOB")
            for named in (str(config), None):
                with pytest.raises(UsageError) as error:
                    find_guard(config=named)
                assert f"--socket {a.path}   (pid" in str(error.value)
                assert f"--socket {b.path}   (pid" in str(error.value)


def test_a_guard_is_found_even_if_its_config_now_names_another_state_file(short_dir: Path) -> None:
    config = config_directory(short_dir, "one") / "g.yaml"
    with fake_guard(short_dir, config=config, folders=guard_folders()) as (server, _):
        assert find_guard(config=str(config)) == server.path


def test_a_guard_is_found_through_its_state_file_if_the_registry_does_not_list_its_config(
    short_dir: Path,
) -> None:
    one = config_directory(short_dir, "one")
    with fake_guard(one) as (server, _):
        assert find_guard(config=str(one / "g.yaml")) == server.path
    deep = config_directory(short_dir, "d" * PATH_BYTES_MAX)
    with fake_guard(deep, folders=guard_folders()) as (server, _):
        assert server.path.parent == short_dir / "run"
        assert find_guard(config=str(deep / "g.yaml")) == server.path


def test_the_error_for_a_config_without_a_running_guard_shows_how_to_start_one(short_dir: Path) -> None:
    config = config_directory(short_dir, "one") / "g.yaml"
    with pytest.raises(
        GuardUnreachable, match=rf".*/s.json.sock\). Start it with `procguard --config {config}`"
    ):
        find_guard(config=str(config))
    with pytest.raises(
        UsageError, match=r"--config: .*missing.yaml: cannot be read \(No such file or directory\)"
    ):
        find_guard(config=str(short_dir / "missing.yaml"))


@pytest.mark.parametrize("content", ["", "state: 3", "state: {state_file: 7}", "state: {state_file: ''}"])
def test_the_default_state_file_path_is_used_if_the_config_sets_no_valid_one(
    short_dir: Path, content: str
) -> None:
    config = short_dir / "g.yaml"
    config.write_text(content)
    with pytest.raises(GuardUnreachable, match=rf"{short_dir}/procguard_state.json.sock"):
        find_guard(config=str(config))


@pytest.mark.parametrize("content", ["[]", "workers: [", "\x00"])
def test_an_invalid_config_file_is_a_usage_error(short_dir: Path, content: str) -> None:
    config = short_dir / "g.yaml"
    config.write_text(content)
    with pytest.raises(UsageError, match=rf"--config: {config}"):
        find_guard(config=str(config))


def test_environment_variables_determine_the_registry_directories(monkeypatch: pytest.MonkeyPatch) -> None:
    """``PROCGUARD_RUNTIME_DIR`` is used if set. Otherwise, ``XDG_RUNTIME_DIR`` and ``/tmp`` are used."""
    assert guard_folders({"PROCGUARD_RUNTIME_DIR": "/here"}) == (Path("/here"),)
    folders = guard_folders({"XDG_RUNTIME_DIR": "/run/mine"}, uid=987654)
    assert folders == (Path("/run/mine/procguard"), Path("/tmp/procguard-987654"))
    assert guard_folders({"XDG_RUNTIME_DIR": "not/absolute"}, uid=987654) == (Path("/tmp/procguard-987654"),)
    assert guard_folders({}, uid=987654) == (Path("/tmp/procguard-987654"),)
