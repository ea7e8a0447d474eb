"""Creates and reads the key files that authenticate connections to the lighthouse (the quorum server).

Clients are either *members*, which take part in a job, or *operators*, who may evict replicas::

    DIR/                   0700
      lighthouse.key       0600   the lighthouse's key pair
      allowed              0600   the allow-list: one "role name public-key" line per client
      members/NAME.key     0600   a member's key pair and the lighthouse's public key
      operators/NAME.key   0600   an operator's key pair and the lighthouse's public key

The lighthouse needs ``lighthouse.key`` and ``allowed``. A client needs only its own key file.

The allow-list must not be writable by other users, and key files must not be accessible to them at all. As an
exception, a root-owned key file may be group-readable, which is how Kubernetes provides secrets to non-root
processes. Error messages never include secrets.

A launcher that hosts its own lighthouse keeps a *job key* in the checkpoint directory instead. All who can
write there may read that file, so its permissions are not checked.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from procguard.errors import ConfigError, UsageError
from procguard.system.files import exists, is_dir, locked_folder, replace_file
from procguard.transport.zmq.keys import (
    CLIENT_KEY_FIELDS,
    LIGHTHOUSE,
    MEMBER,
    OPERATOR,
    VARIABLE,
    KeyIdentity,
    MemberKeys,
    ServerKeys,
    is_key,
    new_pair,
    parse_key_fields,
    public_key_of,
    require_curve,
)
from procguard.wire.lease_record import JOB_KEY_FILE

LIGHTHOUSE_FILE = "lighthouse.key"
ALLOWED_FILE = "allowed"
ROLE_DIRECTORIES = {MEMBER: "members", OPERATOR: "operators"}
SUFFIX = ".key"
KEY_FILE_BYTES_MAX = 1 << 12
ALLOWED_BYTES_MAX = 1 << 22
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,99}", re.ASCII)
_NAMES_SHOWN_MAX = 10


# --- creation


def make_directory(directory: Path, members: Iterable[str], operators: Iterable[str]) -> None:
    """Create a key directory with all keys for a new cluster.

    Raises:
        UsageError: a name is invalid or duplicated, or the directory is not empty.
    """
    require_curve()
    wanted = [KeyIdentity(MEMBER, name) for name in members] + [
        KeyIdentity(OPERATOR, name) for name in operators
    ]
    for identity in wanted:
        _check_name(identity.name)
    names = [identity.name for identity in wanted]
    twice = sorted({name for name in names if names.count(name) > 1})
    if twice:
        raise UsageError(f"{', '.join(twice)}: duplicate name; member and operator names must be unique")
    with _as_config_error(directory):
        is_taken = exists(directory) and (not is_dir(directory) or any(directory.iterdir()))
    if is_taken:
        raise UsageError(
            f"{directory}: already exists; choose a new directory, or add a member with `procguard keys add "
            f"{directory} NAME`"
        )
    public, secret = new_pair()
    with _as_config_error(directory):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory.chmod(0o700)
        for subdirectory in ROLE_DIRECTORIES.values():
            (directory / subdirectory).mkdir(mode=0o700)
        _write_new(
            directory / LIGHTHOUSE_FILE,
            f"# ProcGuard: the secret key of the lighthouse. Whoever reads it can pose as the lighthouse.\n"
            f"role {LIGHTHOUSE}\npublic {public}\nsecret {secret}\n",
        )
        _write_new(directory / ALLOWED_FILE, _ALLOWED_HEAD)
    for identity in wanted:
        add_key(directory, identity)


_ALLOWED_HEAD = (
    "# ProcGuard: who may come in: role, name, public key. The lighthouse reads it again when it changes.\n"
)


def add_key(directory: Path, identity: KeyIdentity) -> Path:
    """Generate a key pair, add it to the allow-list, and return the path of the new key file.

    Raises:
        UsageError: the name is taken or invalid.
        ConfigError: the directory was not created by ``make_directory``.
    """
    require_curve()
    _check_name(identity.name)
    server = _read_lighthouse(directory)["public"]
    with _locked(directory):
        known = read_allowed(directory / ALLOWED_FILE)
        path = directory / ROLE_DIRECTORIES[identity.role] / f"{identity.name}{SUFFIX}"
        if any(other.name == identity.name for other in known.values()) or exists(path):
            raise UsageError(
                f"{identity.name}: already has a key; to replace it, first run `procguard keys revoke "
                f"{directory} {identity.name}`"
            )
        public, secret = new_pair()
        keys = MemberKeys(str(path), identity, public, secret, server)
        _write_new(path, keys.to_text())
        try:
            _write_allowed(directory, {**known, public: identity})
        except BaseException:
            path.unlink()
            raise
    return path


def revoke_key(directory: Path, name: str) -> None:
    """Remove a key from the allow-list, and delete its file if it is in the directory."""
    with _locked(directory):
        known = read_allowed(directory / ALLOWED_FILE)
        kept = {public: identity for public, identity in known.items() if identity.name != name}
        if len(kept) == len(known):
            raise UsageError(f"{name}: no such key; run `procguard keys list {directory}` to list the keys")
        _write_allowed(directory, kept)
        for subdirectory in ROLE_DIRECTORIES.values():
            (directory / subdirectory / f"{name}{SUFFIX}").unlink(missing_ok=True)


def _check_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise UsageError(
            f"{name[:100]!r} is not a valid key name; use up to 100 letters, digits, dots, hyphens, or "
            "underscores"
        )


def _write_new(path: Path, text: str) -> None:
    """Create a key file. On error, remove the partial file, so that the key's name can be used again."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "w") as file:
            file.write(text)
    except BaseException:
        path.unlink()
        raise


def _write_allowed(directory: Path, entries: dict[str, KeyIdentity]) -> None:
    """Replace the allow-list atomically, because the lighthouse may be reading it."""
    lines = [f"{identity.role} {identity.name} {public}\n" for public, identity in entries.items()]
    replace_file(directory / ALLOWED_FILE, (_ALLOWED_HEAD + "".join(lines)).encode(), sync=True)


@contextmanager
def _as_config_error(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{error.filename or path}: {error.strerror}") from None


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Lock the directory so that concurrent allow-list updates are not lost."""
    with _as_config_error(directory), locked_folder(directory):
        yield


# --- reading


def read_server(directory: Path) -> ServerKeys:
    """Read the lighthouse's key pair and allow-list. Raises ``ConfigError``."""
    require_curve()
    words = _read_lighthouse(directory)
    _check_pair(words["public"], words["secret"], directory / LIGHTHOUSE_FILE)
    path = directory / LIGHTHOUSE_FILE
    return ServerKeys(str(path), words["public"], words["secret"], AllowList(directory / ALLOWED_FILE))


def read_member(path: Path) -> MemberKeys:
    """Read a member's or an operator's key file. Raises ``ConfigError``."""
    require_curve()
    # A job key is readable by all users who can write to its checkpoint directory.
    text = _read(path, KEY_FILE_BYTES_MAX, 0, "") if path.match(JOB_KEY_FILE) else _read_secret(path)
    keys = MemberKeys.from_text(text, str(path))
    _check_pair(keys.public, parse_key_fields(text, str(path), CLIENT_KEY_FIELDS)["secret"], path)
    return keys


def find_member(path: Path, name: str) -> Path:
    """Return the member's key file if ``path`` is a key or checkpoint directory, or else ``path`` itself."""
    found = path / ROLE_DIRECTORIES[MEMBER] / f"{name}{SUFFIX}"
    with _as_config_error(path):
        if not is_dir(path):
            return path
        if _NAME.fullmatch(name) and exists(found):
            return found
        if exists(path / JOB_KEY_FILE):
            return path / JOB_KEY_FILE
    named = [f"{path}: has no key for replica_id {name!r}"]
    names = _names_in(path / ROLE_DIRECTORIES[MEMBER])
    named.append(
        f"available keys: {', '.join(names)}" if names else "it was not created by `procguard keys new`"
    )
    raise ConfigError(f"{'; '.join(named)}. {VARIABLE} can also point to a single key file")


def find_interactive_key(path: Path) -> Path:
    """Choose the key file for a command-line tool.

    If ``path`` is a directory, use its operator key, or else any member key, or else its job key. Raises
    ``ConfigError`` if it holds several operator keys.
    """
    # An inaccessible path is treated as a file, so that reading it reports the error.
    if not os.path.isdir(path):
        return path
    for role, subdirectory in ((OPERATOR, ROLE_DIRECTORIES[OPERATOR]), (MEMBER, ROLE_DIRECTORIES[MEMBER])):
        names = _names_in(path / subdirectory)
        if len(names) == 1 or (names and role == MEMBER):
            return path / subdirectory / f"{names[0]}{SUFFIX}"
        if names:
            raise ConfigError(
                f"{path}: contains keys of several operators ({', '.join(names)}); specify your key file, "
                f"such as {path / subdirectory / names[0]}{SUFFIX}"
            )
    if os.path.exists(path / JOB_KEY_FILE):
        return path / JOB_KEY_FILE
    raise ConfigError(f"{path}: contains no operator or member key; specify a key file")


def _names_in(subdirectory: Path) -> list[str]:
    with _as_config_error(subdirectory):
        return sorted(path.stem for path in subdirectory.glob(f"*{SUFFIX}"))[:_NAMES_SHOWN_MAX]


def _read_lighthouse(directory: Path) -> dict[str, str]:
    path = directory / LIGHTHOUSE_FILE
    with _as_config_error(directory):
        is_missing = is_dir(directory) and not exists(path)
    if is_missing:
        raise ConfigError(
            f"{directory}: has no {LIGHTHOUSE_FILE}; pass the directory created by `procguard keys new` to "
            f"the lighthouse, and a key file to each member ({VARIABLE})"
        )
    words = parse_key_fields(_read_secret(path), str(path), ("role", "public", "secret"))
    if words["role"] != LIGHTHOUSE:
        raise ConfigError(f"{path}: expected a lighthouse key, but its role is {words['role'][:20]!r}")
    return words


def _check_pair(public: str, secret: str, path: Path) -> None:
    if public_key_of(secret) != public:
        raise ConfigError(f"{path}: the public and secret keys do not match")


def _read_secret(path: Path) -> str:
    return _read(
        path, KEY_FILE_BYTES_MAX, 0o077, "other users must not have access to a secret key. Run: chmod 600"
    )


class _Unreadable(ConfigError):
    """A possibly transient read error, such as no free descriptors or an unreachable file server."""


def _read(path: Path, bytes_max: int, forbidden_mode_bits: int, permissions_hint: str) -> str:
    """Read an ASCII file. Raises ``ConfigError`` if any of ``forbidden_mode_bits`` is set on it."""
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            content = file.read(bytes_max + 1)
    except OSError as error:
        raise _Unreadable(
            f"{path}: cannot be read ({error.strerror}); create keys with `procguard keys new`"
        ) from None
    if not stat.S_ISREG(status.st_mode):
        raise ConfigError(f"{path}: is not a regular file")
    mode = stat.S_IMODE(status.st_mode)
    allowed_bits = stat.S_IRGRP if status.st_uid == 0 and os.geteuid() != 0 else 0
    if mode & forbidden_mode_bits & ~allowed_bits:
        raise ConfigError(f"{path}: its permissions are {mode:04o}; {permissions_hint} {path}")
    if len(content) > bytes_max:
        raise ConfigError(f"{path}: is larger than {bytes_max} bytes, the limit for a key file")
    try:
        return content.decode("ascii")
    except UnicodeDecodeError:
        raise ConfigError(f"{path}: not a ProcGuard key file: expected plain text") from None


# --- the allow-list


def read_allowed(path: Path) -> dict[str, KeyIdentity]:
    """Return the allow-list entries by public key. Raises ``ConfigError``."""
    permissions_hint = "other users must not be able to modify the allow-list. Run: chmod 600"
    text = _read(path, ALLOWED_BYTES_MAX, 0o022, permissions_hint)
    found: dict[str, KeyIdentity] = {}
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        words = line.split()
        if (
            len(words) != 3
            or words[0] not in ROLE_DIRECTORIES
            or not _NAME.fullmatch(words[1])
            or not is_key(words[2])
        ):
            raise ConfigError(
                f"{path}, line {number}: expected {MEMBER} or {OPERATOR}, a name, and a public key of 64 "
                "hexadecimal digits"
            )
        role, name, public = words
        if public in found:
            raise ConfigError(f"{path}, line {number}: duplicate key; remove this line")
        found[public] = KeyIdentity(role, name)
    return found


class AllowList:
    """The ``allowed`` file, reloaded when it changes. If it is invalid, the previous list stays in effect."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._last_signature = self._signature()
        self._entries = read_allowed(path)
        self._last_error = ""
        """The last read error, kept so that it is reported only once."""

    def find(self, public: str) -> KeyIdentity | None:
        return self._entries.get(public)

    def refresh(self) -> str:
        """Reload the file if it has changed. Return a message to log, or "" if there is nothing new."""
        seen = self._signature()
        if seen == self._last_signature:
            return ""
        self._last_signature = seen
        last_error, self._last_error = self._last_error, ""
        try:
            entries = read_allowed(self._path)
        except ConfigError as error:
            if isinstance(error, _Unreadable):
                self._last_signature = ()  # retry the read on the next refresh
                self._last_error = str(error)
                if self._last_error == last_error:
                    return ""
            return f"Failed to reload the allow-list; keeping the previous one: {error}"
        before, self._entries = self._entries, entries
        changes = [
            f"{len(names)} {verb} ({', '.join(names[:_NAMES_SHOWN_MAX])})"
            for verb, names in (
                ("added", _names_only_in(entries, before)),
                ("revoked", _names_only_in(before, entries)),
            )
            if names
        ]
        return f"Reloaded the allow-list: {', '.join(changes) or 'no change'}, {len(entries)} keys"

    def _signature(self) -> tuple[int, ...]:
        try:
            status = self._path.stat()
        except OSError as error:
            return (error.errno or 0,)
        return status.st_ino, status.st_size, status.st_mtime_ns, status.st_mode


def _names_only_in(entries: dict[str, KeyIdentity], others: dict[str, KeyIdentity]) -> list[str]:
    return sorted({identity.name for public, identity in entries.items() if others.get(public) != identity})


def listed_keys(directory: Path) -> Iterator[tuple[KeyIdentity, str]]:
    """Yield the identity and public key of the lighthouse, and then of each allow-list entry."""
    yield KeyIdentity(LIGHTHOUSE, ""), _read_lighthouse(directory)["public"]
    for public, identity in read_allowed(directory / ALLOWED_FILE).items():
        yield identity, public


def member_keys(path: Path | None, name: str) -> MemberKeys | None:
    """Read the keys of member ``name``. ``path`` is the value of ``PROCGUARD_KEYS``, or None if unset."""
    try:
        return None if path is None else read_member(find_member(path, name))
    except ConfigError as error:
        raise ConfigError(f"{VARIABLE}: {error}") from None
