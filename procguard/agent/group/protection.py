"""Warns if ``--checkpoint-dir`` protects nothing, or if a restart fails before it can resume.

The option alone saves nothing: the script needs a ``Checkpointer``, or a trainer that ``--auto-prepare``
finds. Until a worker uses the directory, ``GroupLoop`` has ``ProtectionWatch`` collect ``Evidence`` about
local rank 0, from which ``advice`` chooses the fix. The *hook* is the code that the launcher loads into each
Python worker through ``PYTHONPATH``.
"""

from __future__ import annotations

import re
import time
from typing import NamedTuple

from procguard.agent.group.edited_sources import EditedSources
from procguard.agent.plan import JobPlan
from procguard.agent.workers.hook import WorkerHook
from procguard.agent.workers.results import RoundState, root_cause
from procguard.exit_codes import USAGE
from procguard.process.health.process_tree import descendants
from procguard.report.console.launch import LaunchConsole, log_lines
from procguard.report.console.wording import event_line
from procguard.snapshots.server.core import SnapshotServer
from procguard.system import proc

POLL_S = 1.0
UNUSED_S = 600.0
"""Without better evidence, workers that have not used the directory for this long get a warning."""
TOPIC = "unused directory"

NOTHING_SAVED = "--checkpoint-dir has protected nothing"
ADD_FRONT_END = (
    "Add --auto-prepare for a Transformers or Lightning script, or a Checkpointer to your own loop"
)
NO_TRAINER = (
    "--auto-prepare has found no Transformers or Lightning Trainer to save. Add a Checkpointer to your own "
    "loop. If the script trains in a subprocess, give procguard-run that program instead"
)
HOOK_LOST = (
    "--auto-prepare has not reached the process that trains. In a wrapper script, extend PYTHONPATH instead "
    "of replacing it (export PYTHONPATH=$PYTHONPATH:$PWD), and run python without -E, -I or -S. Or call "
    "procguard.adapters.auto.auto_prepare() at the top of the training script"
)
FAILED_BEFORE_RESUME = (
    "The restart failed before it could resume, and the saved state is unchanged. A restart runs the script "
    "from its first line, where it finds the files of the earlier attempt. If the script refuses to "
    "overwrite those, turn that check off, for example with exist_ok=True or --overwrite_output_dir"
)


class Evidence(NamedTuple):
    """What is known about workers that have not used the checkpoint directory."""

    has_torch: bool = False
    lacks_hook: bool = False
    has_updated: bool = False
    """Whether an optimizer has made a step."""
    has_finished: bool = False
    running_s: float = 0.0


def advice(evidence: Evidence, *, auto_prepare: bool) -> str:
    """Return how to protect the job, or an empty string while the workers may yet do that."""
    if auto_prepare and evidence.lacks_hook:  # a Checkpointer needs no hook
        return HOOK_LOST
    is_overdue = evidence.has_finished or evidence.running_s >= UNUSED_S
    # An update shows that the script trains unprotected. Without one, it may still be setting up.
    if evidence.has_updated or (is_overdue and (evidence.has_torch or auto_prepare)):
        return NO_TRAINER if auto_prepare else ADD_FRONT_END
    return ""


class ProtectionWatch:
    """Shows warnings about unsaved state. Use it only from the agent's thread."""

    def __init__(
        self,
        plan: JobPlan,
        state: RoundState,
        hook: WorkerHook,
        snapshots: SnapshotServer,
        console: LaunchConsole,
    ) -> None:
        self._plan = plan
        self._state = state
        self._hook = hook
        self._snapshots = snapshots
        self._console = console
        self._is_watching = bool(plan.checkpoint_dir and not plan.replicas)
        self._sources = EditedSources(hook.directory)
        self._evidence = Evidence()
        self._began_at: float | None = None
        self._poll_at = 0.0
        self._has_warned = False
        self._has_explained = False

    def stop_watching(self) -> None:
        """Stop looking for an unused directory. Adopted workers have named theirs to an earlier launcher."""
        self._is_watching = False

    def check_final_step(self, step: int) -> None:
        """After a success at ``step``, warn if the workers have left an older snapshot as the final state."""
        newest = self._snapshots.newest_snapshot()
        if newest is None:
            return
        saved_step, _ = newest
        if saved_step < step and not (self._plan.replicas or self._state.was_spare):
            self._console.set_warning(
                "final checkpoint",
                f"The steps after {saved_step} are not saved, because the last training was not completed",
            )

    def check(self, *, has_finished: bool = False) -> None:
        """Update the warnings. Call this periodically, and at the end."""
        if edited := self._sources.take_warning():
            log_lines([event_line(None, edited)])
            self._console.set_warning("edited sources", edited)
        if self._is_watching and self._snapshots.is_in_use:
            self._is_watching = False
            self._console.set_warning(TOPIC, "")
        if not self._is_watching or self._has_warned or self._state.was_spare:
            return
        now = time.monotonic()
        if has_finished and self._began_at is not None:
            lacks_hook = self._evidence.lacks_hook or not self._hook.sockets_by_pid(0)
            self._evidence = self._evidence._replace(has_finished=True, lacks_hook=lacks_hook)
        elif 0 in self._state.pids and now >= self._poll_at:
            self._poll_at = now + POLL_S
            self._began_at = self._began_at or now
            self._examine(self._state.pids[0], now - self._began_at)
        else:
            return
        evidence = self._evidence._replace(has_updated=self._hook.has_updated())
        if (fix := advice(evidence, auto_prepare=self._plan.auto_prepare)) and not self._snapshots.is_in_use:
            self._has_warned = True
            log_lines([event_line(None, f"{NOTHING_SAVED} so far", fix)])
            self._console.set_warning(TOPIC, f"{NOTHING_SAVED}.")

    def explain_failure(self) -> None:
        """Print a hint, once, if the script has failed before it began to load the saved state.

        Call once the workers of a failed attempt have exited.
        """
        failures = list(self._state.failures().values())
        recorder = self._console.recorder
        if self._plan.replicas or self._has_explained or self._snapshots.has_begun_resume or not failures:
            return
        first = root_cause(failures)
        is_script_error = first.exitcode > 0 and first.exitcode != USAGE and not first.ended_by_agent
        has_state = self._snapshots.has_saved(has_stepped=True) or (recorder and recorder.previous_step)
        is_edited = self._state.is_edited or self._sources.edited
        if is_script_error and has_state and not is_edited:
            self._has_explained = True
            log_lines([event_line(None, FAILED_BEFORE_RESUME)])

    def _examine(self, worker_pid: int, running_s: float) -> None:
        """Update the evidence from a worker's process tree."""
        with_torch = {_own_pid(pid) for pid in (worker_pid, *descendants(worker_pid)) if _has_torch(pid)} - {
            None
        }
        hooked = self._hook.sockets_by_pid(0)
        self._evidence = Evidence(
            has_torch=self._evidence.has_torch or bool(with_torch),
            lacks_hook=bool(with_torch) and with_torch.isdisjoint(hooked),
            running_s=running_s,
        )


def _has_torch(pid: int) -> bool:
    return b"/libtorch" in _read(f"{pid}/maps")


def _own_pid(pid: int) -> int | None:
    """Return the ID by which a process knows itself, which differs in a container, or None after its exit."""
    status = _read(f"{pid}/status")
    found = re.search(rb"^NSpid:.*\b(\d+)$", status, re.MULTILINE)
    if found:
        return int(found[1])
    return pid if status else None


def _read(path: str) -> bytes:
    try:
        return proc.read_entry(path) or b""
    except OSError:  # out of file descriptors, which must not end the launcher
        return b""
