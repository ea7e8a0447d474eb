"""``procguard keys`` creates, lists and revokes the keys that authenticate clients to the lighthouse.

The lighthouse is the server that forms quorums. Member keys are for trainers, and operator keys are for
administrators. The keys are stored in a directory, given as the ``DIR`` argument.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from procguard.main import main
from procguard.transport.zmq.key_files import read_allowed
from procguard.transport.zmq.keys import MEMBER, OPERATOR, KeyIdentity, fingerprint
from tests.keys import Keys


@pytest.fixture(autouse=True)
def working_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def keys(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["keys", *arguments])


def listed(directory: str = "DIR") -> set[KeyIdentity]:
    return set(read_allowed(Path(directory) / "allowed").values())


A, B, C = (KeyIdentity(MEMBER, name) for name in "abc")
ME = KeyIdentity(OPERATOR, "me")


@pytest.mark.parametrize(
    "command_line",
    [
        "DIR --members a b c --operator me",
        "DIR --operator me --members a b c",
        "--operator me DIR --members a b c",
        "DIR --members a --members b --members c --operator me",
        "DIR --members=a b c --operator=me",
    ],
)
def test_keys_new_accepts_several_members_in_any_argument_order(command_line: str) -> None:
    made = keys("new", *command_line.split())
    assert made.exit_code == 0, made.stderr
    assert listed() == {A, B, C, ME}
    assert "procguard-lighthouse --keys DIR" in made.stdout
    assert "export PROCGUARD_KEYS=DIR/members/a.key" in made.stdout


def test_keys_new_reports_a_missing_directory_argument_if_it_follows_the_member_names() -> None:
    """In ``keys new --members a b DIR``, all three words count as member names, so nothing is created."""
    made = keys("new", "--members", "a", "b", "DIR")
    assert made.exit_code == 2
    assert "Missing argument 'DIR'" in made.stderr
    assert list(Path().iterdir()) == []


def test_keys_new_requires_member_names() -> None:
    assert "--members" in keys("new", "DIR").stderr
    assert keys("new", "DIR", "--members").exit_code == 2


def test_keys_add_and_keys_revoke_update_the_list_of_allowed_keys() -> None:
    assert keys("new", "DIR", "--members", "a").exit_code == 0
    assert keys("add", "DIR", "b").stdout == "DIR/members/b.key\n"
    assert keys("add", "DIR", "me", "--operator").stdout == "DIR/operators/me.key\n"
    assert listed() == {A, B, ME}
    assert keys("revoke", "DIR", "a").exit_code == 0
    assert listed() == {B, ME}
    shown = keys("list", "DIR")
    assert [line.split()[0] for line in shown.stdout.splitlines()] == ["lighthouse", "member", "operator"]


def test_the_keys_subcommands_never_print_a_secret_key(working_dir: Path) -> None:
    made = Keys(working_dir / "DIR")
    results = [keys("list", "DIR"), keys("add", "DIR", "c"), keys("add", "DIR", "a"), keys("new", "DIR")]
    shown = "".join(result.output for result in results)
    assert fingerprint(made.member().public) in shown
    assert not [secret for secret in made.secrets() if secret[:16] in shown]


def test_keys_new_and_keys_add_fail_instead_of_overwriting_existing_keys(working_dir: Path) -> None:
    Keys(working_dir / "DIR")
    for attempt in (["new", "DIR", "--members", "x"], ["add", "DIR", "a"]):
        refused = keys(*attempt)
        assert refused.exit_code == 2
        assert "already" in refused.stderr


def test_the_error_for_a_directory_without_keys_suggests_keys_new(working_dir: Path) -> None:
    for attempt in (["list", "nowhere"], ["add", "nowhere", "x"], ["list", "."]):
        refused = keys(*attempt)
        assert refused.exit_code == 2
        assert refused.stderr.startswith("Error: ")
        assert "procguard keys new" in refused.stderr
