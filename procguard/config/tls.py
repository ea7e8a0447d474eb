"""Builds the HTTPS server's TLS context from the ``web.certfile`` and ``web.keyfile`` settings."""

from __future__ import annotations

import ssl

from procguard.errors import ConfigError


def tls_context(certfile: str, keyfile: str | None) -> ssl.SSLContext:
    """Return a server context. Raises ``ConfigError`` if the files are unreadable, invalid, or mismatched."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)

    def refuse_password() -> str:
        raise ConfigError(
            f"web.keyfile = {keyfile or certfile!r} is password-protected; use an unencrypted key"
        )

    try:
        context.load_cert_chain(certfile, keyfile, refuse_password)
    except ssl.SSLError as error:
        raise ConfigError(
            f"web.certfile = {certfile!r}, web.keyfile = {keyfile!r}: invalid certificate or key "
            f"({error.reason or error}); specify a matching pair in PEM format"
        ) from None
    except OSError as error:
        raise ConfigError(
            f"web.certfile = {certfile!r}, web.keyfile = {keyfile!r}: cannot be read ({error.strerror}); "
            "check the paths and permissions"
        ) from None
    return context
