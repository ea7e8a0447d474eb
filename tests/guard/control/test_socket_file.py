"""Creation of the Unix socket on which the guard (ProcGuard's process supervisor) listens for commands.

The socket is normally placed next to the guard's state file. A per-user runtime directory is the fallback.
"""

from __future__ import annotations

import os
import socket
import stat
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from procguard.errors import StateError
from procguard.guard.control.socket_file import (
    PATH_BYTES_MAX,
    candidate_socket_paths,
    is_private,
    listen_at,
    listener_pid,
    make_private,
    open_listener,
    peer_of,
)


@pytest.fixture
def short_dir(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield a directory whose path is short enough for a Unix socket address."""
    import tempfile

    with tempfile.TemporaryDirectory(prefix="pg-") as name:
        yield Path(name)


def test_socket_file_is_accessible_only_to_its_owner(short_dir: Path) -> None:
    with closing(listen_at(short_dir / "s.sock")):
        assert stat.S_IMODE(os.stat(short_dir / "s.sock").st_mode) == 0o600
        assert listener_pid(short_dir / "s.sock") == os.getpid()


def test_a_dead_guards_socket_is_replaced(short_dir: Path) -> None:
    path = short_dir / "s.sock"
    listen_at(path).close()
    assert path.exists()
    assert listener_pid(path) is None
    with closing(listen_at(path)) as listener, socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))
        accepted, _ = listener.accept()
        with accepted:
            assert peer_of(accepted) == (os.getpid(), os.geteuid())


def test_binding_fails_and_keeps_the_existing_socket_if_another_guard_is_listening_on_it(
    short_dir: Path,
) -> None:
    path = short_dir / "s.sock"
    with closing(listen_at(path)):
        inode = path.stat().st_ino
        with pytest.raises(StateError, match=rf"already listening at .* \(pid {os.getpid()}\)"):
            listen_at(path)
        assert path.stat().st_ino == inode


def test_binding_fails_if_another_guard_is_listening_even_when_its_listen_backlog_is_full(
    short_dir: Path,
) -> None:
    path = short_dir / "s.sock"
    with closing(listen_at(path)) as listener:
        listener.listen(0)
        clients = []
        try:
            while True:
                client = socket.socket(socket.AF_UNIX)
                client.setblocking(False)
                clients.append(client)
                try:
                    client.connect(str(path))
                except BlockingIOError:
                    break
            with pytest.raises(StateError, match="already"):
                listen_at(path)
        finally:
            for client in clients:
                client.close()


def test_binding_fails_and_keeps_the_file_if_a_regular_file_is_at_the_socket_path(short_dir: Path) -> None:
    path = short_dir / "s.sock"
    path.write_text("precious")
    with pytest.raises(StateError, match="not a socket"):
        listen_at(path)
    assert path.read_text() == "precious"


def test_only_one_of_several_concurrent_attempts_to_bind_the_socket_succeeds(short_dir: Path) -> None:
    path = short_dir / "s.sock"
    listen_at(path).close()
    listeners, refusals = [], []
    together = threading.Barrier(8)

    def start() -> None:
        together.wait()
        try:
            listeners.append(listen_at(path))
        except StateError as error:
            refusals.append(error)

    threads = [threading.Thread(target=start) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for listener in listeners:
        listener.close()
    assert (len(listeners), len(refusals)) == (1, 7)


def test_socket_is_created_next_to_the_state_file(short_dir: Path) -> None:
    (short_dir / "link").symlink_to(short_dir)
    assert (
        candidate_socket_paths(short_dir / "link" / "state.json", [])[0]
        == Path(os.path.realpath(short_dir)) / "state.json.sock"
    )
    listener, path = open_listener(short_dir / "state.json", [])
    with closing(listener):
        assert path == Path(os.path.realpath(short_dir)) / "state.json.sock"


def test_a_socket_path_that_is_too_long_falls_back_to_the_runtime_directory(short_dir: Path) -> None:
    deep = short_dir / ("d" * PATH_BYTES_MAX)
    deep.mkdir()
    listener, path = open_listener(deep / "s.json", [short_dir / "run"])
    with closing(listener):
        assert path.parent == short_dir / "run"
        assert [path] == candidate_socket_paths(deep / "s.json", [short_dir / "run"])
        assert listener_pid(path) == os.getpid()
    with pytest.raises(StateError, match=r"every path is longer than 107 bytes.*PROCGUARD_RUNTIME_DIR"):
        open_listener(deep / "s.json", [])


def test_socket_falls_back_to_the_runtime_directory_if_the_file_system_does_not_support_sockets(
    short_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (short_dir / "state").mkdir()
    real = socket.socket.bind

    class Socket(socket.socket):
        def bind(self, address: object) -> None:
            if "/state/" in str(address):
                raise OSError(95, "Operation not supported")
            real(self, address)

    monkeypatch.setattr("procguard.guard.control.socket_file.socket.socket", Socket)
    listener, path = open_listener(short_dir / "state" / "s.json", [short_dir / "run"])
    with closing(listener):
        assert path.parent == short_dir / "run"


def test_runtime_directory_is_rejected_if_it_is_a_symlink_or_accessible_to_other_users(
    short_dir: Path,
) -> None:
    deep = short_dir / ("d" * PATH_BYTES_MAX)
    (short_dir / "open").mkdir(mode=0o777)
    (short_dir / "open").chmod(0o777)
    (short_dir / "mine").mkdir(mode=0o700)
    (short_dir / "link").symlink_to(short_dir / "mine")
    assert not make_private(short_dir / "open")
    assert not make_private(short_dir / "link")
    assert not make_private(short_dir / "missing" / "run")
    assert make_private(short_dir / "mine")
    assert make_private(short_dir / "new")
    assert stat.S_IMODE((short_dir / "new").stat().st_mode) == 0o700
    assert not is_private(short_dir / "nothing")
    with pytest.raises(StateError, match="0700"):
        open_listener(deep / "s.json", [short_dir / "open"])
