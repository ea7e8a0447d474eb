"""Turns what an agent observes into facts for its ``Account``."""

from __future__ import annotations

import os
from collections.abc import Sequence

from procguard.agent.diagnosis.investigator import REMOTE_FAILURE_MARKER
from procguard.agent.failures import root_cause
from procguard.agent.narration.account import Account, log_lines
from procguard.agent.narration.facts import Diagnosed, Interrupted, Raised, Started, Stepped
from procguard.agent.narration.wording import counted, crash_lines, on_hosts, predicate
from procguard.agent.results import RoundState
from procguard.agent.spec import Diagnosis
from procguard.agent.watch.step_watch import StepWatch
from procguard.agent.worker_hook import WorkerHook
from procguard.errors import ReplicaGroupLost
from procguard.system.proc import process_name
from procguard.wire.messages import Cause, CauseKind

NODE_LOST_MARKER = " was lost: "


class Witness:
    """Reports at most one interruption per attempt. Use it only from the agent's main thread."""

    def __init__(self, account: Account, state: RoundState, steps: StepWatch, hook: WorkerHook) -> None:
        self._account, self._state, self._steps, self._hook = account, state, steps, hook
        self._is_interrupted = False
        self._exit_summary = ""
        """The diagnosis that would add nothing to the last failure's exit status."""

    def poll(self) -> None:
        for fields in self._hook.take_errors():
            # A rank raises ReplicaGroupLost because another rank has failed, which is the event to report.
            if (error := Raised(*fields)).kind != ReplicaGroupLost.__name__:
                self._account.add(error)
        step = None if self._is_interrupted else self._steps.last_step
        self._account.add(None if step is None else Stepped(step, self._steps.idle_s))

    def starting(self) -> None:
        round_, self._is_interrupted = self._state.round, False
        hosts, limit = list(self._hosts().values()), self._state.group.spec.max_restarts
        self._account.add(Started(round_.number - 1, round_.restart_count, limit, hosts))

    def running(self) -> None:
        state = self._state
        own, total = len(state.group.workers), sum(node.local_world_size for node in state.round.nodes)
        workers = counted(own, "worker") if own == total else f"{own} of {total} workers"
        self._account.open(
            f"Running {state.group.spec.get_entrypoint_name()} with {workers} on {state.hostname}"
        )

    def hung(self, text: str, details: str, culprits: Sequence[int]) -> None:
        by_name = self._hosts()
        by_rank = [
            by_name[node.name] for node in self._state.round.nodes for _ in range(node.local_world_size)
        ]
        hosts = sorted({host for rank, host in enumerate(by_rank) if rank in culprits})
        idle_s = self._steps.overdue_s
        self._interrupt(Interrupted(text, None, hosts, is_hang=True, details=details, undetected_s=idle_s))

    def canceled(self, why: str) -> None:
        """Report that another node has ended the attempt."""
        named = {name: host for name, host in self._hosts().items() if f"{name} " in why or f"{name}:" in why}
        for name, host in named.items():
            why = why.replace(name, host)
        has_crashed = REMOTE_FAILURE_MARKER in why
        is_failure = has_crashed or NODE_LOST_MARKER in why
        fact = Interrupted(why, None, list(named.values()), is_failure, has_crashed)
        self._interrupt(fact._replace(has_node_left=f"{NODE_LOST_MARKER}{Cause(CauseKind.LEFT)}" in why))

    def failed(self) -> None:
        """Report the first failure among this node's workers, which have all exited."""
        if self._is_interrupted or not (failures := list(self._state.failures().values())):
            return
        first = root_cause(failures)
        what = f"raised {first.message.splitlines()[0]}" if first.message else predicate(first.text)
        text = f"{on_hosts(f'rank {first.rank}', [first.hostname])} {what}"
        self._interrupt(Interrupted(text, None, [first.hostname], awaits_diagnosis=True))
        self._exit_summary = f"rank {first.rank} on {first.hostname} failed: {first.text}"
        if self._account.errors.has_printed(first.message):  # which replaces the list of all failures
            log_lines(crash_lines(failures))

    def diagnosed(self, diagnosis: Diagnosis, *, is_final: bool = False) -> None:
        if is_final or not self._is_interrupted:  # otherwise, the next attempt has failed in the meantime
            is_known = diagnosis.summary == self._exit_summary
            self._account.add(Diagnosed("" if is_known else diagnosis.summary, diagnosis.hosts))

    def end(self, *, has_error_report: bool) -> None:
        self.poll()
        if has_error_report:
            self._account.narrator.discard_last_failure()
        log_lines(self._account.narrator.flush())

    def _interrupt(self, fact: Interrupted) -> None:
        if not self._is_interrupted:
            self.poll()
            self._is_interrupted, self._exit_summary = True, ""
            self._account.add(fact._replace(step=self._steps.last_step))

    def _hosts(self) -> dict[str, str]:
        """Return the host of each node by its name, which is a ``process_name`` in ProcGuard's rendezvous."""
        round_, own = self._state.round, process_name(os.getpid())
        has_suffixes = round_.nodes[round_.group_rank].name == own
        suffixes = own.removeprefix(self._state.hostname).count("-") if has_suffixes else 0
        return {node.name: node.name.rsplit("-", suffixes)[0] for node in round_.nodes}
