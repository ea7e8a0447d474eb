"""Lets a guard (the process supervisor) collect a hung process's stack traces, even if the GIL is held."""

from __future__ import annotations

import contextlib
import faulthandler
import os
import socket
import sys

from procguard.system.stacks import STACK_SIGNAL

__all__ = ["STACK_SIGNAL", "write_stacks_when_asked"]


def write_stacks_when_asked(signal_number: int = STACK_SIGNAL) -> bool:
    """Dump all thread stacks to stderr whenever ``signal_number`` arrives.

    The signal number is registered with the guard, which only requests stacks from processes that have opted
    in. Returns whether the registration was sent. Does nothing if ``NOTIFY_SOCKET`` is unset.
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
