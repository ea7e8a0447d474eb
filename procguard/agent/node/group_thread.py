"""Runs one replica group on a thread of the launcher, with its own plan and environment variables.

``NodeLoop`` creates one ``GroupThread`` for each start of a group's *agent*, the loop that runs and restarts
the group's workers. The thread converts the agent's result or exception into an exit code.
"""

from __future__ import annotations

import signal
import socket
import threading
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import replace
from typing import NamedTuple

from procguard.agent.launch import plan_variables, report_failure
from procguard.agent.link import STDERR_FD, GroupLink
from procguard.agent.plan import GroupPlacement, JobPlan
from procguard.agent.workers.environment import VISIBLE_DEVICES
from procguard.containment import error_log
from procguard.env import Address
from procguard.errors import ChildFailedError, ProcGuardError, SignalException
from procguard.exit_codes import DONE, FAILED, SIGNAL_BASE, code_for
from procguard.process.exits import Stop, StopReason
from procguard.report.console.events import Raised
from procguard.system.files import write_all
from procguard.system.logs import log_prefix
from procguard.system.network import health_port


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
        run: ``launch.run_group``, bound to the group's plan and ``link``.
        previous: The group's last run, which must release the group's resources first.
    """

    def __init__(
        self,
        link: GroupLink,
        run: Callable[[], object],
        on_end: Callable[[GroupEnded], None],
        previous: GroupThread | None = None,
    ) -> None:
        self.link = link
        self._on_end = on_end
        self._thread = threading.Thread(
            target=self._run, args=(run, previous), name=f"procguard-replica-{link.replica}", daemon=True
        )
        self._thread.start()

    def stop(self, number: int) -> None:
        """Stop the workers with a signal. Thread-safe."""
        # An agent that is still connecting cannot take the signal. It will start no workers, so abandon it.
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
        console = self.link.console
        code = FAILED
        text = ""
        try:
            run()
            code = DONE
        except SignalException as error:
            code = SIGNAL_BASE + error.sigval
        except ChildFailedError as error:
            code = report_failure(error, console, self._print)
        except ProcGuardError as error:
            console.add(Raised("", str(error)))
            code = code_for(error)
        except Exception as error:  # noqa: BLE001 - the launcher restarts this group alone
            self._print(traceback.format_exc().rstrip())
            error_log.record_if_internal(error, "launcher", "the agent of a replica has failed")
            text = f"raised {type(error).__name__}"
        finally:
            self._end(code, text)

    def _end(self, code: int, text: str = "") -> None:
        self._on_end(GroupEnded(self, code, text or f"exit code {code}"))

    def _print(self, text: str) -> None:
        with suppress(OSError):
            write_all(self.link.streams[STDERR_FD], f"{text}\n".encode(errors="backslashreplace"))


def group_plan(plan: JobPlan, placement: GroupPlacement, lighthouse: Address) -> JobPlan:
    """Return the plan of one group, whose nodes have a rendezvous of their own."""
    has_peers = placement.nodes > 1
    return replace(
        plan,
        min_nodes=placement.nodes,
        max_nodes=placement.nodes,
        run_id=f"{plan.run_id}-replica{placement.replica}",
        logs_specs=copy(plan.logs_specs),  # one of torch's remembers its run's directory
        node_rank=placement.node_rank if has_peers else None,
        master_addr=None,
        master_port=None,
        rdzv_backend="procguard" if has_peers else "static",
        rdzv_endpoint=str(lighthouse) if has_peers else "",
        # Agents should tolerate a lighthouse outage for as long as the workers do.
        rdzv_configs={"connect_timeout": plan.quorum_timeout_s, **plan.rdzv_configs},
    )


def group_variables(
    plan: JobPlan, placement: GroupPlacement, lighthouse: Address, inherited: Mapping[str, str]
) -> dict[str, str]:
    """Return the environment overrides for one group's agent. ProcGuard treats an empty value as unset."""
    cleared = ["REPLICA_ID", health_port.PORT_ENV_VAR]
    if plan.external_lighthouse is None:  # the user's keys are for another lighthouse
        cleared.append("PROCGUARD_KEYS")
    variables = {name: "" for name in cleared if name in inherited}
    variables |= {
        **plan_variables(plan),
        "PROCGUARD_LIGHTHOUSE": str(lighthouse),
        "PROCGUARD_JOB_ID": plan.run_id,
        "PROCGUARD_LAUNCH_ID": plan.launch_id,
        "REPLICA_GROUP_ID": str(placement.replica),
        "NUM_REPLICA_GROUPS": str(plan.replicas),
    }
    if plan.key_file:
        variables["PROCGUARD_KEYS"] = plan.key_file
    if len(plan.placements) > 1:
        variables["OMP_NUM_THREADS"] = inherited.get("OMP_NUM_THREADS", "1")
        if placement.gpus:
            names = [VISIBLE_DEVICES, *inherited.keys() & {"HIP_VISIBLE_DEVICES"}]
            variables |= dict.fromkeys(names, ",".join(placement.gpus))
        if plan.shares_gpus:
            # NCCL rejects two ranks on one GPU, unless they seem to be on different hosts.
            host = inherited.get("NCCL_HOSTID") or socket.gethostname()
            variables["NCCL_HOSTID"] = f"{host}-replica-{placement.replica}"
    return variables
