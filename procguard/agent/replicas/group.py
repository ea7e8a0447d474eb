"""Runs the agent of one replica group on a thread of the launcher."""

from __future__ import annotations

import signal
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from procguard.agent.launch import report_failure
from procguard.agent.link import STDERR_FD, GroupLink
from procguard.agent.narration.account import Account
from procguard.agent.narration.facts import Fact, Raised
from procguard.errors import ChildFailedError, ProcGuardError, SignalException
from procguard.exit_codes import DONE, FAILED, SIGNAL_BASE, code_for
from procguard.process.exits import Stop, StopReason
from procguard.system.files import write_all
from procguard.system.logs import log_prefix


class GroupEnded(NamedTuple):
    thread: GroupThread
    exit_code: int
    text: str


def line_prefix(replica: object) -> str:
    return f"[replica {replica}] "


class GroupThread:
    """One run of a group's agent. No error in it reaches the other groups.

    A thread cannot be killed, so one that is blocked is abandoned: it reports ``GroupEnded`` early, and again
    when it does end.

    Args:
        run: Runs the agent with ``link``.
        previous: The group's last run, which must release the group's resources first.
    """

    def __init__(
        self,
        link: GroupLink,
        run: Callable[[], object],
        on_fact: Callable[[Fact], None],
        on_end: Callable[[GroupEnded], None],
        previous: GroupThread | None = None,
    ) -> None:
        self.link, self._on_fact, self._on_end = link, on_fact, on_end
        self._thread = threading.Thread(
            target=self._run, args=(run, previous), name=f"procguard-replica-{link.replica}", daemon=True
        )
        self._thread.start()

    def stop(self, number: int) -> None:
        """Stop the workers with a signal. Thread-safe."""
        if not self.link.send_signal(number, is_stop=True):
            self._end(SIGNAL_BASE + number)

    def forward(self, number: int) -> None:
        self.link.send_signal(number, is_stop=False)

    def kill(self, reason: str) -> None:
        """After ``stop``, kill the workers, and do not wait for the agent to save their snapshots."""
        processes = self.link.processes
        assert processes is not None
        for name in processes.statuses():
            if name.startswith(self.link.worker_prefix):
                processes.begin_stop(name, Stop(StopReason.SHUTDOWN, reason), force=True)
        self._end(SIGNAL_BASE + signal.SIGKILL)

    def _run(self, run: Callable[[], object], previous: GroupThread | None) -> None:
        if previous is not None:
            previous._thread.join()
        log_prefix.set(line_prefix(self.link.replica))
        account, code, text = Account(relay=self._on_fact), FAILED, ""
        try:
            with account.activate():
                run()
            code = DONE
        except SignalException as error:
            code = SIGNAL_BASE + error.sigval
        except ChildFailedError as error:
            code = report_failure(error, account, self._print)
        except ProcGuardError as error:
            self._on_fact(Raised("", str(error)))
            code = code_for(error)
        except Exception as error:  # noqa: BLE001 - the launcher restarts this group alone
            self._print(traceback.format_exc().rstrip())
            text = f"raised {type(error).__name__}"
        finally:
            self._end(code, text)

    def _end(self, code: int, text: str = "") -> None:
        self._on_end(GroupEnded(self, code, text or f"exit code {code}"))

    def _print(self, text: str) -> None:
        with suppress(OSError):
            write_all(self.link.streams[STDERR_FD], f"{text}\n".encode(errors="backslashreplace"))
