"""Creating, validating and reloading the files that hold ZeroMQ CURVE authentication keys.

The lighthouse (the quorum server), each member (a training replica) and each operator (a user of the CLI) has
a key file. A key directory holds these files and the allow list, which lists the public keys that the
lighthouse accepts.
"""

from __future__ import annotations

import os
import resource
import stat
import threading
from pathlib import Path

import pytest
import zmq

from procguard.errors import ConfigError, UsageError
from procguard.transport.zmq.key_files import (
    AllowList,
    add_key,
    find_interactive_key,
    find_member,
    listed_keys,
    make_directory,
    read_allowed,
    read_member,
    read_server,
    revoke_key,
)
from procguard.transport.zmq.keys import MEMBER, OPERATOR, KeyIdentity, MemberKeys, fingerprint
from tests.keys import Keys
from tests.permissions import deny_access


@pytest.fixture
def keys(tmp_path: Path) -> Keys:
    return Keys(tmp_path / "keys")


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_key_files_and_directories_are_private_to_their_owner(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        keys = Keys(tmp_path / "far" / "keys")
        add_key(keys.directory, KeyIdentity(MEMBER, "c"))
    finally:
        os.umask(before)
    files = [path for path in keys.directory.rglob("*") if path.is_file()]
    assert len(files) == 6
    assert {mode(path) for path in files} == {0o600}
    assert {mode(path) for path in (keys.directory, *keys.directory.iterdir()) if path.is_dir()} == {0o700}


def test_keys_read_back_from_their_files_have_the_right_role_name_and_lighthouse_public_key(
    keys: Keys,
) -> None:
    server, member, operator = keys.server, keys.member(), keys.operator
    assert (member.role, member.name, member.server) == (MEMBER, "a", server.public)
    assert (operator.role, operator.name, operator.server) == (OPERATOR, "op", server.public)
    assert server.allowed.find(member.public) == KeyIdentity(MEMBER, "a")
    assert server.allowed.find(operator.public) == KeyIdentity(OPERATOR, "op")
    assert server.allowed.find(server.public) is None
    assert len({server.public, member.public, operator.public, keys.member("b").public}) == 4
    again = MemberKeys.from_text(member.to_text(), "pipe")
    assert again.client_options() == member.client_options()


def test_listed_keys_returns_the_role_and_name_of_every_key_in_the_directory(keys: Keys) -> None:
    add_key(keys.directory, KeyIdentity(MEMBER, "c"))
    rows = list(listed_keys(keys.directory))
    assert [(listed.role, listed.name) for listed, _ in rows] == [
        ("lighthouse", ""),
        ("member", "a"),
        ("member", "b"),
        ("operator", "op"),
        ("member", "c"),
    ]


# --- nothing is overwritten


def test_existing_keys_are_never_overwritten(keys: Keys, tmp_path: Path) -> None:
    before = {path: path.read_bytes() for path in keys.directory.rglob("*") if path.is_file()}
    with pytest.raises(UsageError, match="already"):
        make_directory(keys.directory, ["x"], [])
    with pytest.raises(UsageError, match="a: already has a key"):
        add_key(keys.directory, KeyIdentity(MEMBER, "a"))
    with pytest.raises(UsageError, match="op: already has a key"):
        add_key(keys.directory, KeyIdentity(MEMBER, "op"))
    assert {path: path.read_bytes() for path in keys.directory.rglob("*") if path.is_file()} == before
    (tmp_path / "empty").mkdir()
    make_directory(tmp_path / "empty", ["x"], [])
    assert read_server(tmp_path / "empty")


def test_a_new_key_file_is_removed_if_the_allow_list_cannot_be_updated(
    keys: Keys, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_disk_full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "replace", raise_disk_full)
    with pytest.raises(ConfigError, match="No space left on device"):
        add_key(keys.directory, KeyIdentity(MEMBER, "c"))
    monkeypatch.undo()
    assert not keys.path("c").exists()
    assert [path.name for path in keys.directory.iterdir() if path.name.startswith(".")] == []
    assert add_key(keys.directory, KeyIdentity(MEMBER, "c")) == keys.path("c")


def test_add_key_leaves_no_empty_key_file_if_the_write_fails(keys: Keys) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    # Simulates a full disk: files can be created but not written
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
        with pytest.raises(ConfigError, match="File too large"):
            add_key(keys.directory, KeyIdentity(MEMBER, "c"))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert not keys.path("c").exists()
    assert add_key(keys.directory, KeyIdentity(MEMBER, "c")) == keys.path("c")


def test_concurrent_add_key_calls_lose_no_key(keys: Keys) -> None:
    names = [f"m{n}" for n in range(8)]
    adding = [
        threading.Thread(target=add_key, args=(keys.directory, KeyIdentity(MEMBER, name))) for name in names
    ]
    for thread in adding:
        thread.start()
    for thread in adding:
        thread.join()
    assert {KeyIdentity(MEMBER, name) for name in names} <= set(
        read_allowed(keys.directory / "allowed").values()
    )


def test_creating_a_key_directory_with_a_duplicate_key_name_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="a: duplicate"):
        make_directory(tmp_path / "keys", ["a", "b"], ["a"])
    assert not (tmp_path / "keys").exists()


@pytest.mark.parametrize("name", ["", "../a", "a/b", ".hidden", "-x", "a b", "a\n", "ä", "x" * 101])
def test_a_key_name_must_be_a_safe_file_name(tmp_path: Path, name: str) -> None:
    with pytest.raises(UsageError, match="valid key name"):
        make_directory(tmp_path / "keys", [name], [])


def test_the_name_of_a_revoked_key_can_be_reused(keys: Keys) -> None:
    before = keys.member().public
    revoke_key(keys.directory, "a")
    assert not keys.path("a").exists()
    with pytest.raises(UsageError, match="no such key"):
        revoke_key(keys.directory, "a")
    add_key(keys.directory, KeyIdentity(MEMBER, "a"))
    assert keys.member().public != before
    assert set(read_allowed(keys.directory / "allowed").values()) == {
        KeyIdentity(MEMBER, "a"),
        KeyIdentity(MEMBER, "b"),
        KeyIdentity(OPERATOR, "op"),
    }


# --- validation ----


@pytest.mark.parametrize("file_mode", [0o640, 0o604, 0o660])
def test_a_key_file_readable_by_its_group_or_by_other_users_is_rejected(keys: Keys, file_mode: int) -> None:
    keys.path("a").chmod(file_mode)
    with pytest.raises(ConfigError, match=f"permissions are {file_mode:04o}; .*chmod 600 .*a.key"):
        keys.member()
    (keys.directory / "lighthouse.key").chmod(file_mode)
    with pytest.raises(ConfigError, match=r"chmod 600 .*lighthouse\.key"):
        read_server(keys.directory)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to a group")
def test_a_group_readable_key_file_is_accepted_only_if_root_owns_it(
    keys: Keys, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A world-readable key file is rejected even if root owns it."""
    monkeypatch.setattr(os, "geteuid", lambda: 10001)
    keys.path("a").chmod(0o440)
    assert keys.member()
    keys.path("a").chmod(0o444)
    with pytest.raises(ConfigError, match="permissions are 0444"):
        keys.member()
    keys.path("a").chmod(0o440)
    os.chown(keys.path("a"), 10001, 10001)
    with pytest.raises(ConfigError, match="permissions are 0440"):
        keys.member()


def test_a_group_writable_allow_list_is_rejected(keys: Keys) -> None:
    allowed = keys.directory / "allowed"
    allowed.chmod(0o644)
    assert read_server(keys.directory)
    allowed.chmod(0o620)
    with pytest.raises(ConfigError, match=r"chmod 600 .*allowed"):
        read_server(keys.directory)


def test_a_missing_key_file_or_directory_raises_config_error(keys: Keys, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"cannot be read .*procguard keys new"):
        read_server(tmp_path / "nowhere")
    with pytest.raises(ConfigError, match="cannot be read"):
        read_member(tmp_path / "nowhere.key")
    (keys.directory / "allowed").unlink()
    with pytest.raises(ConfigError, match="allowed: cannot be read"):
        read_server(keys.directory)
    (keys.directory / "lighthouse.key").unlink()
    with pytest.raises(ConfigError, match=r"has no lighthouse\.key"):
        read_server(keys.directory)


def test_an_inaccessible_key_directory_raises_config_error(
    keys: Keys, monkeypatch: pytest.MonkeyPatch
) -> None:
    deny_access(keys.directory, monkeypatch)
    for attempt in (
        lambda: read_server(keys.directory),
        lambda: find_member(keys.directory, "a"),
        lambda: find_member(keys.path("a"), "a"),
        lambda: make_directory(keys.directory / "more", ["x"], []),
    ):
        with pytest.raises(ConfigError, match=f"^{keys.directory}.*: Permission denied"):
            attempt()
    assert find_interactive_key(keys.path("a")) == keys.path("a"), "the error is left to read_member"


def test_reading_a_path_that_holds_the_wrong_kind_of_key_raises_config_error(
    keys: Keys, tmp_path: Path
) -> None:
    """The wrong paths are a member's key file, the lighthouse's key file, and the key directory."""
    with pytest.raises(ConfigError, match="cannot be read"):  # read_server expects the key directory
        read_server(keys.path("a"))
    with pytest.raises(ConfigError, match="a line for each of role"):
        read_member(keys.directory / "lighthouse.key")
    with pytest.raises(ConfigError, match="cannot be read"):
        read_member(keys.directory)


def test_errors_for_malformed_key_files_do_not_leak_secrets(keys: Keys) -> None:
    path = keys.path("a")
    good = path.read_text()
    (secret,) = [line.split()[1] for line in good.splitlines() if line.startswith("secret")]
    other = keys.path("b").read_text()
    (other_secret,) = [line.split()[1] for line in other.splitlines() if line.startswith("secret")]
    broken = [
        good.replace(secret, secret[:-1]),
        good.replace(secret, secret[:-1] + "g"),
        good.replace("secret ", "sekret "),
        good + f"secret {secret}\n",
        good.replace(secret, other_secret),
        good.replace("role member", "role lighthouse"),
        good[:200],
        "",
        good + "x" * 5000,
        good + "ä",
    ]
    for text in broken:
        path.write_text(text)
        with pytest.raises(ConfigError, match=f"^{path}: ") as refused:
            read_member(path)
        assert secret[:20] not in str(refused.value)
        assert other_secret[:20] not in str(refused.value)


@pytest.mark.parametrize(
    "line", ["member a", "member a b c", "boss a " + "0" * 64, "member a/b " + "0" * 64, "member a zz"]
)
def test_the_error_for_a_malformed_allow_list_gives_the_line_number(keys: Keys, line: str) -> None:
    path = keys.directory / "allowed"
    path.write_text(f"# who\n{line}\n")
    with pytest.raises(ConfigError, match="allowed, line 2: "):
        read_allowed(path)


def test_a_duplicate_key_in_the_allow_list_is_rejected(keys: Keys) -> None:
    path = keys.directory / "allowed"
    path.write_text(f"member a {'0' * 64}\noperator b {'0' * 64}\n")
    with pytest.raises(ConfigError, match="line 2: duplicate key"):
        read_allowed(path)


def test_reading_or_creating_keys_raises_config_error_if_libzmq_lacks_curve_support(
    keys: Keys, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmq, "has", lambda capability: False)
    for attempt in (keys.member, lambda: keys.server, lambda: Keys(keys.directory / "more")):
        with pytest.raises(ConfigError, match="built without CURVE"):
            attempt()


# --- finding a key file


def test_find_member_returns_a_given_key_file_or_looks_up_the_replica_id_in_a_key_directory(
    keys: Keys,
) -> None:
    """A replica ID that has no key file in the directory raises ``ConfigError``."""
    assert find_member(keys.path("b"), "a") == keys.path("b")
    assert find_member(keys.directory, "a") == keys.path("a")
    with pytest.raises(ConfigError, match=r"no key for replica_id 'zz'.*a, b\. PROCGUARD_KEYS"):
        find_member(keys.directory, "zz")
    with pytest.raises(ConfigError, match="no key for replica_id"):
        find_member(keys.directory, "../operators/op")


def test_the_cli_selects_the_only_operator_key_in_a_key_directory(keys: Keys) -> None:
    """Several operator keys raise ``ConfigError``. If there is none, a member key is selected."""
    assert find_interactive_key(keys.path("a")) == keys.path("a")
    assert find_interactive_key(keys.directory) == keys.path("op", OPERATOR)
    second = add_key(keys.directory, KeyIdentity(OPERATOR, "ann"))
    with pytest.raises(ConfigError, match=r"several operators \(ann, op\)"):
        find_interactive_key(keys.directory)
    for path in (second, keys.path("op", OPERATOR)):
        path.unlink()
    assert find_interactive_key(keys.directory) == keys.path("a")


# --- reloading the allow list


def test_the_allow_list_is_reloaded_when_it_changes(keys: Keys) -> None:
    allowed = AllowList(keys.directory / "allowed")
    a = keys.member()
    assert allowed.refresh() == ""
    c = read_member(add_key(keys.directory, KeyIdentity(MEMBER, "c")))
    assert allowed.find(c.public) is None
    assert "1 added (c), 4 keys" in allowed.refresh()
    assert allowed.find(c.public) == KeyIdentity(MEMBER, "c")
    revoke_key(keys.directory, "a")
    assert "1 revoked (a), 3 keys" in allowed.refresh()
    assert allowed.find(a.public) is None
    assert allowed.refresh() == ""


def test_reloading_a_malformed_allow_list_reports_an_error_and_keeps_the_previous_keys(keys: Keys) -> None:
    path = keys.directory / "allowed"
    allowed = AllowList(path)
    path.write_text("half a li")
    assert "Failed to reload" in allowed.refresh()
    assert allowed.refresh() == "", "the error is reported only once"
    assert allowed.find(keys.member().public)
    path.unlink()
    assert "Failed to reload" in allowed.refresh()


def test_a_temporarily_unreadable_allow_list_is_read_again_later(
    keys: Keys, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_too_many_open_files(*_: object) -> None:
        raise OSError(24, "Too many open files")

    allowed = AllowList(keys.directory / "allowed")
    a = keys.member()
    revoke_key(keys.directory, "a")
    monkeypatch.setattr(Path, "open", raise_too_many_open_files)
    assert "Too many open files" in allowed.refresh()
    assert allowed.refresh() == "", "the error is reported only once"
    assert allowed.find(a.public)
    monkeypatch.undo()
    assert "1 revoked (a)" in allowed.refresh()
    assert allowed.find(a.public) is None


def test_key_reprs_contain_no_secrets(keys: Keys) -> None:
    shown = " ".join([repr(keys.member()), repr(keys.server), repr(keys.member().as_server())])
    assert fingerprint(keys.member().public) in shown
    assert not [secret for secret in keys.secrets() if secret in shown]
