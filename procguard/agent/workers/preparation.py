"""Builds the log paths, command line and environment with which the agent starts each worker.

A *round* is one attempt to run the workers. Each restart begins a new round.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from procguard.agent.link import STDERR_FD, STDOUT_FD, GroupLink
from procguard.agent.spec import Worker, WorkerSpec
from procguard.agent.workers.environment import ERROR_FILE, assign_ranks, worker_arguments, worker_environment
from procguard.agent.workers.function_call import FunctionCall
from procguard.agent.workers.hook import WorkerHook
from procguard.agent.workers.logs import DefaultLogsSpecs, WorkerFiles, files_from_logs_dest, worker_files
from procguard.agent.workers.processes import WorkerStart
from procguard.agent.workers.torch_plugins import bind_numa
from procguard.client.rendezvous.rounds import Round
from procguard.process.manager import Output
from procguard.system.network.addresses import gloo_environment, is_local, is_loopback, reachable_address
from procguard.system.network.interfaces import interface_of, local_interfaces
from procguard.wire import progress_messages


class Preparation:
    """Prepares the workers for every round. If ``directory`` is None, no logs or error files are written."""

    def __init__(
        self,
        spec: WorkerSpec,
        logs: DefaultLogsSpecs,
        directory: Path | None,
        run_id: str,
        hook: WorkerHook,
        link: GroupLink,
        stack: ExitStack,
    ) -> None:
        self.hook = hook
        self.link = link
        self._inherited = link.environment
        self._spec = spec
        self._logs = logs
        self.directory = directory
        self._run_id = run_id
        self._reified_environments: dict[int, dict[str, str]] = {}
        """Each local rank's environment, including any changes made by torch's ``LogsSpecs.reify``."""
        self._call: FunctionCall | None = None
        if callable(function := spec.entrypoint):
            private = Path(stack.enter_context(TemporaryDirectory(prefix="procguard_call_")))
            arguments = {rank: worker_arguments(spec, rank) for rank in range(spec.local_world_size)}
            self._call = FunctionCall(private, function, arguments)

    def files(self, round_: Round) -> list[WorkerFiles]:
        """Return the paths of each worker's logs and error file, by local rank."""
        attempt = round_.number - 1
        ranks = range(self._spec.local_world_size)
        if reify := getattr(self._logs, "reify", None):
            self._reified_environments = {
                worker.local_rank: worker_environment(
                    self._spec, round_, worker, self._run_id, self._inherited
                )
                for worker in assign_ranks(round_, len(ranks))
            }
            destinations = reify(self._reified_environments)
            return [files_from_logs_dest(destinations, rank) for rank in ranks]
        return [worker_files(self._logs, self.directory, attempt, rank) for rank in ranks]

    def prepare_workers(
        self,
        round_: Round,
        workers: Sequence[Worker],
        files: Sequence[WorkerFiles],
        variables: Mapping[str, str],
    ) -> list[WorkerStart]:
        """Create the log directories, and return each worker's command, environment and output files.

        ``variables`` are added to each worker's environment.

        Raises:
            UsageError: ``--virtual-local-rank`` finds too few GPUs, or the entrypoint cannot be pickled.
            OSError: a directory cannot be created.
        """
        variables = {**_network_environment(round_, self._inherited), **variables}
        return [
            self._prepare_worker(round_, worker, own, variables)
            for worker, own in zip(workers, files, strict=True)
        ]

    def result(self, local_rank: int) -> Any:
        """Return the worker's return value, or None if the entrypoint is a command rather than a function."""
        return self._call.result(local_rank) if self._call else None

    def _prepare_worker(
        self, round_: Round, worker: Worker, files: WorkerFiles, variables: Mapping[str, str]
    ) -> WorkerStart:
        if files.error_file:
            files.error_file.parent.mkdir(parents=True, exist_ok=True)
        environment = {
            **worker_environment(self._spec, round_, worker, self._run_id, self._inherited),
            **variables,
            **self._reified_environments.get(worker.local_rank, {}),
            ERROR_FILE: str(files.error_file or ""),
        }
        environment |= self.hook.environment(
            worker.local_rank,
            {**self._inherited, **environment},
            variables.get(progress_messages.VARIABLE, ""),
        )
        streams = self.link.streams
        output = Output(
            files.stdout or streams[STDOUT_FD], files.stderr or streams[STDERR_FD], foreground=True
        )
        command = self._command(worker.local_rank)
        if numa_options := getattr(self._spec, "numa_options", None):
            command = bind_numa(command, self.link.first_gpu + worker.local_rank, numa_options)
        return WorkerStart(worker.local_rank, command, environment, output)

    def _command(self, local_rank: int) -> list[str]:
        if self._call is not None:
            return self._call.command(local_rank)
        return [str(self._spec.entrypoint), *map(str, worker_arguments(self._spec, local_rank))]


def _network_environment(round_: Round, inherited: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that let the workers' process groups reach the other nodes of the round."""
    own = round_.nodes[round_.group_rank].address
    peer = next(
        (node.address for node in round_.nodes if node.address != own and not is_local(node.address)), None
    )
    if peer is None:
        return {}
    # The node's own address may be a host name, a NAT address, or loopback.
    is_usable = not is_loopback(own) and interface_of(own, local_interfaces())
    return gloo_environment(own if is_usable else reachable_address(peer), inherited)
