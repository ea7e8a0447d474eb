"""Keys for CURVE sockets. See http://rfc.zeromq.org/spec/26 (CurveZMQ) and /27 (ZAP).

The lighthouse, each member and each operator have a key pair. Members know the lighthouse's public key in
advance, and the lighthouse accepts only public keys on its allow-list, so neither side can be impersonated.
All traffic is encrypted. A *member* is a process that takes part in a job, such as a trainer.

Keys are 32 bytes, stored as 64 hexadecimal digits in files and in memory. No ``repr`` includes a secret. File
access is in a separate module, ``key_files``. A listener (the process that monitors a trainer) does not need
that module, because it receives its key through an inherited pipe.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

import zmq

from procguard.errors import ConfigError
from procguard.transport.zmq.sockets import Options

VARIABLE = "PROCGUARD_KEYS"
KEY_DIGITS = 64
FINGERPRINT_DIGITS = 16
MEMBER, OPERATOR, LIGHTHOUSE = "member", "operator", "lighthouse"
MEMBER_WORDS = ("role", "name", "public", "secret", "lighthouse")
"""The fields of a member's or an operator's key file."""


class Listed(NamedTuple):
    """A line of the allow-list."""

    role: str
    name: str


class Allowed(Protocol):
    """An allow-list."""

    def find(self, public: str) -> Listed | None:
        """Return the key's entry, or None if the key is not allowed."""
        ...

    def refresh(self) -> str:
        """Reload the list if it has changed, and describe the result. Returns "" if it has not changed."""
        ...


class MemberKeys:
    """The credentials of a member or an operator.

    Args:
        origin: the file that the keys were read from, for error messages.
        server: the server's public key.
    """

    __slots__ = ("_secret", "name", "origin", "public", "role", "server")

    def __init__(self, origin: str, listed: Listed, public: str, secret: str, server: str) -> None:
        self.origin = origin
        self.role, self.name = listed
        self.public = public
        self.server = server
        self._secret = secret

    def __repr__(self) -> str:
        return f"MemberKeys({self.role} {self.name}, {fingerprint(self.public)}, {self.origin})"

    def client_options(self) -> Options:
        """Return the CURVE options for a connecting socket."""
        return {
            zmq.CURVE_SERVERKEY: bytes.fromhex(self.server),
            zmq.CURVE_PUBLICKEY: bytes.fromhex(self.public),
            zmq.CURVE_SECRETKEY: bytes.fromhex(self._secret),
        }

    def within_group(self) -> MemberKeys:
        """Return the keys for connecting to the group's rank 0, whose server uses this member's key pair."""
        listed = Listed(self.role, self.name)
        return MemberKeys(self.origin, listed, self.public, self._secret, self.public)

    def as_server(self) -> ServerKeys:
        """Return the keys for rank 0's server, which uses this member's key pair and accepts no other key."""
        own = OneKey(self.public, Listed(self.role, self.name))
        return ServerKeys(self.origin, self.public, self._secret, own)

    def to_text(self) -> str:
        """Serialize the keys for a file or for a listener. The result contains the secret key."""
        return (
            f"# ProcGuard: the secret key of {self.role} {self.name}. Whoever reads it can pose as it.\n"
            f"role {self.role}\nname {self.name}\npublic {self.public}\nsecret {self._secret}\n"
            f"lighthouse {self.server}\n"
        )

    @classmethod
    def from_text(cls, text: str, origin: str) -> MemberKeys:
        """Parse a key file. Raises ``ConfigError``, which names ``origin`` but never shows the contents."""
        words = read_words(text, origin, MEMBER_WORDS)
        if words["role"] not in (MEMBER, OPERATOR):
            raise ConfigError(f"{origin}: expected a member or operator key, but got a {LIGHTHOUSE} key")
        listed = Listed(words["role"], words["name"])
        return cls(origin, listed, words["public"], words["secret"], words["lighthouse"])


class ServerKeys:
    """The credentials and the allow-list of a lighthouse or of a group's rank 0."""

    __slots__ = ("_secret", "allowed", "origin", "public")

    def __init__(self, origin: str, public: str, secret: str, allowed: Allowed) -> None:
        self.origin = origin
        self.public = public
        self.allowed = allowed
        self._secret = secret

    def __repr__(self) -> str:
        return f"ServerKeys({fingerprint(self.public)}, {self.origin})"

    def server_options(self) -> Options:
        """Return the CURVE options for a binding socket. Without an authenticator, no peer can connect."""
        return {
            zmq.CURVE_SERVER: 1,
            zmq.CURVE_SECRETKEY: bytes.fromhex(self._secret),
            zmq.ZAP_ENFORCE_DOMAIN: 1,
        }


class OneKey:
    """An allow-list with a single key."""

    def __init__(self, public: str, listed: Listed) -> None:
        self._public = public
        self._listed = listed

    def find(self, public: str) -> Listed | None:
        return self._listed if public == self._public else None

    def refresh(self) -> str:
        return ""


def require_curve() -> None:
    """Raise ``ConfigError`` if libzmq was built without CURVE."""
    if not zmq.has("curve"):
        raise ConfigError(
            "authentication requires CURVE, but libzmq was built without CURVE support; install the pyzmq "
            "wheel, or a libzmq built with libsodium"
        )


def fingerprint(public: str) -> str:
    """Return a short prefix of a public key, for display."""
    return public[:FINGERPRINT_DIGITS]


def read_words(text: str, origin: str, wanted: tuple[str, ...]) -> dict[str, str]:
    """Parse the ``word value`` lines of a key file. Raises ``ConfigError`` without showing any value."""
    lines = [line.split() for line in text.splitlines() if line.strip() and not line.startswith("#")]
    words = {line[0]: line[1] for line in lines if len(line) == 2}
    missing = [word for word in wanted if word not in words]
    if missing or len(lines) != len(wanted):
        raise ConfigError(
            f"{origin}: not a ProcGuard key file: expected a line for each of {', '.join(wanted)}"
            + (f"; missing: {', '.join(missing)}" if missing else "")
        )
    for word in wanted:
        if word not in ("role", "name") and not is_key(words[word]):
            raise ConfigError(
                f"{origin}: invalid key in line {word!r}; expected {KEY_DIGITS} hexadecimal digits"
            )
    return words


def is_key(text: str) -> bool:
    return len(text) == KEY_DIGITS and not text.strip("0123456789abcdef")
