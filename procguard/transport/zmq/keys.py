"""Key types for CURVE, ZeroMQ's encryption and authentication mechanism (http://rfc.zeromq.org/spec/26).

The lighthouse (the server that forms quorums) and each of its clients have a key pair. A client is either a
*member*, such as a trainer, or an *operator*, who administers jobs. Clients know the lighthouse's public key
in advance, and the lighthouse accepts only public keys on its allow-list, so neither side can be
impersonated. The exception is a lighthouse that a launcher hosts (see ``job_keys``). Its key pair is no
secret, and it admits unlisted clients as read-only *guests*.

Keys are 32 bytes, represented as 64 hexadecimal digits. No ``repr`` includes a secret. File I/O is in the
separate module ``key_files``, because a trainer's monitor process inherits its key and reads no key file.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

import zmq
from zmq.utils import z85

from procguard.errors import ConfigError
from procguard.transport.zmq.sockets import Options

VARIABLE = "PROCGUARD_KEYS"
KEY_DIGITS = 64
FINGERPRINT_DIGITS = 16
MEMBER = "member"
OPERATOR = "operator"
LIGHTHOUSE = "lighthouse"
CLIENT_KEY_FIELDS = ("role", "name", "public", "secret", "lighthouse")


class KeyIdentity(NamedTuple):
    """The owner of a key, as recorded in the allow-list."""

    role: str
    name: str


class KeyLookup(Protocol):
    """The interface of an allow-list."""

    def find(self, public: str) -> KeyIdentity | None:
        """Return the owner of a public key, or None if the key is not allowed."""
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

    def __init__(self, origin: str, identity: KeyIdentity, public: str, secret: str, server: str) -> None:
        self.origin = origin
        self.role, self.name = identity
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
        """Return client keys for connecting to rank 0 of this replica group.

        All ranks of a group share one key pair, so the expected server key is this member's own public key.
        """
        identity = KeyIdentity(self.role, self.name)
        return MemberKeys(self.origin, identity, self.public, self._secret, self.public)

    def as_server(self) -> ServerKeys:
        """Return server keys for a replica group's rank 0, which accepts only the group's own key."""
        own = SingleKeyAllowList(self.public, KeyIdentity(self.role, self.name))
        return ServerKeys(self.origin, self.public, self._secret, own)

    def to_text(self) -> str:
        """Serialize the keys in the key file format. The result contains the secret key."""
        return (
            f"# ProcGuard: the secret key of {self.role} {self.name}. Whoever reads it can pose as it.\n"
            f"role {self.role}\nname {self.name}\npublic {self.public}\nsecret {self._secret}\n"
            f"lighthouse {self.server}\n"
        )

    @classmethod
    def from_text(cls, text: str, origin: str) -> MemberKeys:
        """Parse a key file. Raises ``ConfigError``."""
        words = parse_key_fields(text, origin, CLIENT_KEY_FIELDS)
        if words["role"] not in (MEMBER, OPERATOR):
            raise ConfigError(f"{origin}: expected a member or operator key, but got a {LIGHTHOUSE} key")
        identity = KeyIdentity(words["role"], words["name"])
        return cls(origin, identity, words["public"], words["secret"], words["lighthouse"])


class ServerKeys:
    """A server's key pair and allow-list. With ``admits_guests``, unlisted clients get read access."""

    __slots__ = ("_secret", "admits_guests", "allowed", "origin", "public")

    def __init__(
        self, origin: str, public: str, secret: str, allowed: KeyLookup, *, admits_guests: bool = False
    ) -> None:
        self.admits_guests = admits_guests
        self.origin = origin
        self.public = public
        self.allowed = allowed
        self._secret = secret

    def __repr__(self) -> str:
        return f"ServerKeys({fingerprint(self.public)}, {self.origin})"

    def server_options(self) -> Options:
        """Return a server socket's CURVE options. Without an ``Authenticator``, it rejects all clients."""
        return {
            zmq.CURVE_SERVER: 1,
            zmq.CURVE_SECRETKEY: bytes.fromhex(self._secret),
            zmq.ZAP_ENFORCE_DOMAIN: 1,
        }


class SingleKeyAllowList:
    def __init__(self, public: str, identity: KeyIdentity) -> None:
        self._public = public
        self._identity = identity

    def find(self, public: str) -> KeyIdentity | None:
        return self._identity if public == self._public else None

    def refresh(self) -> str:
        return ""


def has_curve() -> bool:
    return zmq.has("curve")


def require_curve() -> None:
    """Raise ``ConfigError`` if libzmq was built without CURVE."""
    if not has_curve():
        raise ConfigError(
            "authentication requires CURVE, but libzmq was built without CURVE support; install the pyzmq "
            "wheel, or a libzmq built with libsodium"
        )


def new_pair() -> tuple[str, str]:
    """Return a public key and its secret key."""
    public, secret = zmq.curve_keypair()
    return z85.decode(public).hex(), z85.decode(secret).hex()


def public_key_of(secret: str) -> str:
    public: bytes = z85.decode(zmq.curve_public(z85.encode(bytes.fromhex(secret))))
    return public.hex()


def fingerprint(public: str) -> str:
    """Return a short prefix of a public key, for display."""
    return public[:FINGERPRINT_DIGITS]


def parse_key_fields(text: str, origin: str, wanted: tuple[str, ...]) -> dict[str, str]:
    """Parse the ``field value`` lines of a key file. Errors omit the values, which may be secret."""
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
