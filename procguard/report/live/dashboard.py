"""Runs a launcher's dashboard in another process, which reads the account from a file.

No HTTP client can therefore take the launcher's time.

The *account* is the launcher's summary of its job. ``publisher`` calls ``show``, and the process
(``web.lighthouse_page``) reads the file with ``read_published``.
"""

from __future__ import annotations

import os
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from procguard.env import Address
from procguard.errors import ConfigError
from procguard.lighthouse.page_process import BACKLOG, require_web_extra, serving
from procguard.report.live.settings import Contact, Monitoring
from procguard.system.decoding import resolved
from procguard.system.files import replace_file
from procguard.system.network.servers import listening_socket
from procguard.transport.address_file import current_address
from procguard.wire.account_messages import Account, AccountState

TOKEN_VARIABLE = "PROCGUARD_TOKEN"
LOG = ("procguard-run: %(message)s", "info")


class Published(msgspec.Struct):
    """The content of the dashboard's file. ``account`` is the launcher's summary of its job."""

    account: Account
    written_at: float
    """In monotonic seconds, which all processes of a host share."""
    lighthouse: str = ""
    """The address of the lighthouse that knows the job's replicas, if it has any."""
    is_separate: bool = False


def read_published(path: Path) -> Published | None:
    """Return what the launcher has last written, with the account as of now."""
    try:
        published: Published = msgspec.msgpack.decode(path.read_bytes(), type=resolved(Published))
    except OSError:
        return None
    published.account = published.account.aged(time.monotonic() - published.written_at)
    return published


class Dashboard:
    """The launcher's handle to the dashboard's process. Create it before the workers start."""

    def __init__(self, settings: Monitoring) -> None:
        self._settings = settings
        self._stack = ExitStack()
        self._environment = dict(os.environ)
        self._file: Path | None = None
        self._has_started = False
        # Keep the API token from the workers, unless the port comes from a lighthouse's environment variable.
        if not settings.is_port_inherited:
            os.environ.pop(TOKEN_VARIABLE, None)

    @property
    def is_serving(self) -> bool:
        return self._file is not None

    def start(self, wait_s: float = 0.0) -> None:
        """Open the port and start the process. Raises ``ConfigError`` if that fails."""
        host = self._settings.http_host
        port = self._settings.http_port
        option = "PROCGUARD_LIGHTHOUSE_HTTP_PORT" if self._settings.is_port_inherited else "--http-port"
        require_web_extra(option, port)
        with ExitStack() as stack:
            listener = stack.enter_context(
                listening_socket(host, port, BACKLOG, host_key="--http-host", port_key=option, wait_s=wait_s)
            )
            try:
                files = TemporaryDirectory(prefix="procguard_dashboard_", ignore_cleanup_errors=True)
                file = Path(stack.enter_context(files), "account")
                options = {"account": str(file), "host": host, "port": port, "folder": files.name, "log": LOG}
                stack.enter_context(serving(listener, options, self._environment))
            except OSError as error:
                raise ConfigError(f"{option} = {port}: cannot start the dashboard: {error}") from None
            self._file = file
            self._stack = stack.pop_all()

    def show(self, account: Account, contact: Contact | None) -> None:
        is_blank = account.state is AccountState.STARTING and not account.failures
        # During a takeover, a spare knows nothing of the job. Its counters must not fall to 0.
        if self._file is None or (is_blank and self._has_started):
            return
        self._has_started = account.step > 0 and account.state is not AccountState.STARTING
        published = Published(account, time.monotonic())
        if contact is not None and account.has_replicas:
            published.lighthouse = str(Address(*current_address(contact.address.host, contact.address.port)))
            published.is_separate = contact.is_separate
        with suppress(OSError):  # the dashboard shows that the account has become old
            self._file.parent.mkdir(0o700, exist_ok=True)
            replace_file(self._file, msgspec.msgpack.encode(published))

    def close(self) -> None:
        self._file = None
        self._stack.close()
