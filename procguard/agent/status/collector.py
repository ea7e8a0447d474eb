"""Keeps the ``Facts`` of the job's record current, by polling on its own threads.

The *record* is the file from which ``procguard status`` and the job's report are made. Its facts include the
nodes, the newest snapshot and the checkpoints. Each source has its own thread: this node, the storage and the
lighthouse. Only the node that writes the record polls the last two.

On a single node, it also watches for the stop request of ``procguard drain``.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cache, partial
from math import inf
from signal import SIGTERM
from uuid import uuid4

import procguard
from procguard.admin.query import Observer, read_snapshot
from procguard.admin.stop_requests import request_file
from procguard.agent.link import GroupLink
from procguard.agent.plan import JobPlan
from procguard.agent.status.checkpoints import with_new_checkpoints
from procguard.agent.status.members import Hosts, awaited_rank, nodes_and_spares
from procguard.agent.status.stop_listener import StopListener, log_stop_request
from procguard.client.rendezvous.connect import JOB_PREFIX
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.containment.parts import STATUS
from procguard.errors import UsageError
from procguard.report.facts import NODES_MAX, Awaited, Saved
from procguard.report.recorder import Recorder
from procguard.report.store import REPORT_DIRECTORY
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.finished import has_finished
from procguard.snapshots.server.core import SnapshotServer
from procguard.snapshots.server.store import Training
from procguard.snapshots.storage.locations import BucketUrl, locate
from procguard.system.threads import start_thread
from procguard.transport.base import MemberTransport
from procguard.wire.messages import clipped
from procguard.wire.snapshot_messages import JobView, SnapshotRequest

POLL_S = 0.4
DIRECTORY_S = 1.0
BUCKET_S = 10.0
"""The intervals between two listings of the checkpoints."""
LIGHTHOUSE_S = 2.0
LIGHTHOUSE_S_PER_RANK = 0.01
"""The lighthouse's status grows with the job, so a large job requests it less often."""
CLOSE_TIMEOUT_S = 3.0


@STATUS.methods
class FactCollector:
    """Polls for facts and passes them to the recorder, until it is closed.

    Close it after the snapshot servers, which may write a last checkpoint. Its owner, ``node.launcher`` or
    ``group.loop``, supplies the attributes.

    Attributes:
        groups: this node's groups, by replica.
        awaited: returns the rank that a job without replicas is waiting for.
        hosts: returns the job's nodes and spares. If None, the lighthouse's status supplies them.
    """

    def __init__(self, plan: JobPlan, recorder: Recorder) -> None:
        self.groups: dict[str, GroupLink] = {}
        self.awaited: Callable[[], Awaited | None] = lambda: None
        self.hosts: Callable[[], tuple[Hosts, Hosts]] | None = None
        self._recorder = recorder
        self._has_replicas = bool(plan.replicas)
        self._listener: StopListener | None = None
        self._training: Training | None = None
        self._listed_at = -inf
        self._began_empty = False
        self._launched_at: float | None = None
        self._closing = threading.Event()
        recorder.set_facts(script=script_name(plan), mode="replicas" if plan.replicas else "one_world")
        self._threads = [
            start_thread("procguard-facts", STATUS.keep_running, watch, self._closing)
            for watch in (self._watch_node, self._watch_storage)
        ]

    def follow(self, connect: Callable[[], MemberTransport], job_id: str) -> None:
        """Take the facts about the other nodes from a lighthouse."""
        watch = partial(self._watch_lighthouse, connect, job_id)
        self._threads.append(start_thread("procguard-facts", STATUS.keep_running, watch, self._closing))

    @STATUS.function(even_if_off=True)
    def accept_stop_requests(self, stop: Callable[[], object]) -> None:
        """Watch the checkpoint directory for an operator's request to stop the job.

        This is for a job on one node that has no lease. Another thread calls ``stop``.
        """

        def on_request() -> None:
            assert self._listener is not None
            log_stop_request(self._listener.request)
            stop()

        token = uuid4().hex
        file = request_file(REPORT_DIRECTORY, token)
        self._listener = StopListener(lambda: self._recorder.directory, file, on_request)
        self._recorder.set_facts(stop_token=token)

    def close(self) -> None:
        if self._listener is not None:
            self._listener.close()
            # ``procguard drain`` waits for the token to be cleared, which shows that the save has ended.
            if self._listener.request:
                self._recorder.set_facts(stop_token="")
        self._closing.set()
        for thread in self._threads:
            thread.join(CLOSE_TIMEOUT_S)

    # --- this node

    def _watch_node(self) -> None:
        while not self._closing.wait(POLL_S):
            with suppress(OSError):
                self._read_snapshots()
            if self.hosts is not None:
                self._set_hosts(*self.hosts())
            if not self._has_replicas:
                is_failing = any(server.is_checkpoint_failing for server in self._servers())
                self._recorder.set_facts(awaited=self.awaited(), is_checkpoint_failing=is_failing)

    def _servers(self) -> list[SnapshotServer]:
        return [link.snapshots for link in tuple(self.groups.values()) if link.snapshots]

    def _read_snapshots(self) -> None:
        found = [newest for server in self._servers() if (newest := server.newest_snapshot())]
        # The only buffer is empty while a worker fills it, so the last snapshot is not withdrawn.
        if found:
            self._recorder.set_facts(snapshot=Saved(*max(found)))

    def _set_hosts(self, nodes: Hosts, spares: Hosts) -> None:
        if nodes or spares:
            self._recorder.set_facts(nodes=tuple(map(clipped, nodes[:NODES_MAX])), spares=spares[:NODES_MAX])

    # --- the storage

    def _watch_storage(self) -> None:
        is_last = False
        versions = dict[str, str]()
        while not is_last:
            is_last = self._closing.wait(POLL_S)
            versions = versions or {"ProcGuard": own_release()}
            for server in self._servers():
                versions = versions | {
                    clipped(name): clipped(version) for name, version in server.versions.items()
                }
                self._training = server.training or self._training
            self._recorder.set_facts(versions=self._recorder.facts.versions | versions)
            if not (self._recorder.is_writer and self._recorder.directory):
                continue
            # The recorder warns about the storage.
            with suppress(OSError, ValueError, UsageError):
                self._list_checkpoints(is_last=is_last)
            if is_last:
                with suppress(OSError, ValueError, UsageError):
                    self._recorder.amend_facts()

    def _list_checkpoints(self, *, is_last: bool) -> None:
        recorder = self._recorder
        # A script can run several trainings in turn, each with its own directory and its steps counted from
        # 0.
        path, earlier_steps = self._training or Training(locate(recorder.directory), 0)
        interval_s = BUCKET_S if isinstance(path, BucketUrl) else DIRECTORY_S
        if time.monotonic() < self._listed_at + interval_s and not is_last:
            return
        self._listed_at = time.monotonic()
        self._launched_at = self._launched_at or recorder.current().launched_at or time.time()
        facts = with_new_checkpoints(
            recorder.facts,
            CheckpointDirectory(path),
            self._launched_at,
            earlier_steps=earlier_steps,
            # If so, the first checkpoint's number also counts those that were deleted before this poll.
            began_empty=self._began_empty or recorder.previous_step is None,
        )
        self._began_empty |= facts.checkpoint is None
        recorder.set_facts(
            checkpoint=facts.checkpoint,
            checkpoints=facts.checkpoints,
            checkpoints_written=facts.checkpoints_written,
        )
        if is_last and facts.checkpoint and not self._has_replicas:
            step = facts.checkpoint.step - earlier_steps
            recorder.set_facts(is_training_unfinished=not has_finished(CheckpointDirectory(path), step))

    # --- the lighthouse

    def _watch_lighthouse(self, connect: Callable[[], MemberTransport], job_id: str) -> None:
        while not self._recorder.is_writer:
            if self._closing.wait(POLL_S):
                return
        due_at = 0.0
        with closing(Observer(connect())) as observer:
            while not self._closing.wait(POLL_S):
                for snapshot in observer.receive(read_snapshot):
                    for job in snapshot.jobs:
                        self._read_job(job)
                        due_at += LIGHTHOUSE_S_PER_RANK * sum(len(member.ranks) for member in job.members)
                if self._recorder.is_writer and time.monotonic() >= due_at:
                    due_at = time.monotonic() + LIGHTHOUSE_S
                    observer.send(SnapshotRequest(job_id))

    def _read_job(self, job: JobView) -> None:
        if self.hosts is None:
            self._set_hosts(*nodes_and_spares(job))
        if self._has_replicas:
            is_failing = bool(job.saved and job.saved.is_failing)
            self._recorder.set_facts(awaited=awaited_rank(job, time.time()), is_checkpoint_failing=is_failing)


def one_world_collector(plan: JobPlan, link: GroupLink, rendezvous: object) -> FactCollector:
    """Start collecting for a job without replicas. ``rendezvous`` is None on a single node."""
    assert link.console.recorder is not None
    collector = FactCollector(plan, link.console.recorder)
    collector.groups[link.replica] = link
    is_alone = rendezvous is None
    if isinstance(rendezvous, LighthouseRendezvous):
        collector.follow(rendezvous.connect, JOB_PREFIX + rendezvous.run_id)
        is_alone = rendezvous.limits.max_nodes == 1
    elif is_alone:
        collector.hosts = lambda: ((socket.gethostname(),), ())
    if is_alone:
        collector.accept_stop_requests(
            lambda: link.console.is_stopped or link.send_signal(SIGTERM, is_stop=True)
        )
    return collector


def script_name(plan: JobPlan) -> str:
    """Return the name of the job's script or function.

    Never return an argument, or the ``repr`` of a callable, because either can hold a secret.
    """
    entrypoint = plan.script[0] if plan.script else plan.entrypoint
    if isinstance(entrypoint, str):
        return clipped(os.path.basename(entrypoint))
    return clipped(getattr(entrypoint, "__qualname__", ""))


@cache
def own_release() -> str:
    try:
        return str(procguard.__version__)
    except (ImportError, OSError):  # it runs from a source tree
        return "unknown"
