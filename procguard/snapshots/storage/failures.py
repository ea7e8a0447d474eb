"""Tells storage errors that may pass from those that the user must fix."""

from __future__ import annotations

import errno
import logging
import os
import time
from collections.abc import Callable
from typing import TypeVar

from procguard.env import HAS_STATE
from procguard.errors import CheckpointError, UsageError
from procguard.snapshots.storage.bucket import RETRY_S
from procguard.system.logs import once_per_console

T = TypeVar("T")

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)

NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT})
_TEMPORARY = NO_SPACE | {
    errno.EAGAIN,
    errno.EBUSY,
    errno.EHOSTDOWN,
    errno.EHOSTUNREACH,
    errno.EIO,
    errno.EMFILE,
    errno.ENETDOWN,
    errno.ENETUNREACH,
    errno.ENFILE,
    errno.ENOLCK,
    errno.ENOMEM,
    errno.ENOTCONN,
    errno.ESTALE,
}


def may_pass(error: BaseException) -> bool:
    """Return whether the same request may succeed later, without a change to the job's settings."""
    return isinstance(error, (ConnectionError, TimeoutError)) or getattr(error, "errno", None) in _TEMPORARY


def use_directory(directory: object, function: Callable[[], T]) -> T:
    """Call ``function`` on a trainer's checkpoint directory, and repeat it after errors that may pass.

    Any error may pass if this launch has used the directory before: a share can be remounted, and a
    credential renewed.

    Raises:
        CheckpointError: such errors have lasted for ``RETRY_S``. The launcher may restart the trainer.
        UsageError: there was another error.
    """
    deadline = time.monotonic() + RETRY_S
    pause_s = 0.05
    has_warned = False
    while True:
        try:
            return function()
        except OSError as error:
            is_temporary = may_pass(error) or HAS_STATE.read(os.environ)
            if not is_temporary or time.monotonic() > deadline:
                kind = CheckpointError if is_temporary else UsageError
                raise kind(f"cannot use checkpoint_dir {str(directory)!r}: {error}") from None
            if not has_warned and not may_pass(error):
                _log.warning("Cannot use checkpoint_dir %r, retrying: %s", str(directory), error)
                has_warned = True
        pause_s = min(2 * pause_s, 1.0)
        time.sleep(pause_s)
