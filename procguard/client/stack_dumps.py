"""Lets a guard include this process's stacks in the report of a hang, even if a thread holds the GIL."""

from __future__ import annotations

import contextlib
import faulthandler
import os
import socket
import sys

from procguard.system.stacks import STACK_SIGNAL

__all__ = ["STACK_SIGNAL", "write_stacks_when_asked"]


def write_stacks_when_asked(signal_number: int = STACK_SIGNAL) -> bool:
    """Dump all thread stacks to stderr when the signal arrives.

    This also sends ``signal_number`` to the guard, which requests stacks only from processes that have done
    so. Returns whether the number was sent. Without a guard (``NOTIFY_SOCKET``), the function does nothing.
    """
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address.startswith(("/", "@")):
        return False
    faulthandler.register(signal_number, file=sys.__stderr__ or 2, all_threads=True, chain=False)
    if address.startswith("@"):
        address = "\0" + address[1:]
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
        notify.settimeout(1.0)
        notify.sendto(f"X_PROCGUARD_STACK_SIGNAL={signal_number}".encode(), address)
        return True
    return False
