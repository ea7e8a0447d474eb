"""Fault injection and invalid input, with real lighthouse and trainer processes.

A failure is "reported" when the lighthouse notifies the surviving trainers of it. A listener is the monitor
process that sends a trainer's heartbeats and reports its exit to the lighthouse.
"""

from __future__ import annotations

import math
import os
import signal
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import msgpack
import psutil
import pytest
import zmq

from procguard.exit_codes import FAILED, LOST_PEERS, USAGE
from procguard.system.signals import JOB_WIDE_SIGNALS
from procguard.wire.codec import encode
from procguard.wire.messages import (
    Ack,
    Cause,
    CauseKind,
    Claim,
    Heartbeat,
    Hello,
    Obituary,
    Phase,
    Process,
    Rejected,
    Rejoin,
    Welcome,
)
from procguard.wire.snapshot_messages import MemberState
from tests.harness.ports import reserve_ports
from tests.trainer_job import Trainer, TrainerJob

pytestmark = pytest.mark.slow

REPLICAS = ("0", "1", "2")


class SharedJob:
    """Holds the shared job, and replaces it if it does not recover from a test."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._stack = ExitStack()
        self._jobs = 0
        self.job: TrainerJob | None = None

    def restored_job(self) -> TrainerJob:
        if self.job is not None:
            try:
                self.job.kill_all_except(*REPLICAS)
                self.job.ensure_training(*REPLICAS)
                return self.job
            except AssertionError:
                self.close()
        self._jobs += 1
        directory = self._directory / f"job-{self._jobs}"
        directory.mkdir()
        self.job = self._stack.enter_context(TrainerJob(directory))
        self.job.ensure_training(*REPLICAS)
        return self.job

    def close(self) -> None:
        self.job = None
        self._stack.close()


@pytest.fixture(scope="module")
def shared_job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedJob]:
    shared_job = SharedJob(tmp_path_factory.mktemp("faults"))
    yield shared_job
    shared_job.close()


@pytest.fixture
def job(shared_job: SharedJob) -> Iterator[TrainerJob]:
    """Yield the shared job of three trainers, restored so that one failing test does not break the rest.

    After the test, the three trainers must train together, with equal weights and no stray processes.
    """
    job = shared_job.restored_job()
    yield job
    job.kill_all_except(*REPLICAS)
    job.ensure_training(*REPLICAS)
    job.check()


@pytest.fixture
def trainers(job: TrainerJob) -> list[Trainer]:
    """Return the three trainers of the shared job."""
    return job.ensure_training(*REPLICAS)


# --- Trainer exits ---


@pytest.mark.core
def test_a_trainer_killed_mid_step_is_reported_and_replaced(job: TrainerJob, trainers: list[Trainer]) -> None:
    *survivors, victim = trainers
    victim.hang()
    victim.inject_signal(signal.SIGKILL)
    assert job.await_notifications(victim, survivors) == {"killed by SIGKILL"}
    job.await_training(*survivors)
    replacement = job.start(victim.replica_id)
    job.await_training(*survivors, replacement)
    assert replacement.incarnation not in victim.faulted_incarnations
    assert replacement.events_of("healed")
    assert all(trainer.is_running for trainer in survivors)


EXITS = {
    "sys.exit(3)": "exited with code 3",
    "raise ValueError('the disk is on fire')": "exited with code 1 (ValueError: the disk is on fire)",
    "raise KeyError": "exited with code 1 (KeyError)",
    "os._exit(0)": "left",
    "sys.exit()": "left",
    "os.kill(os.getpid(), signal.SIGTERM)": "left after receiving SIGTERM",
    "os.kill(os.getpid(), signal.SIGSEGV)": "killed by SIGSEGV",
    "os.execv('/bin/sleep', ['sleep', '1000'])": "process replaced itself (exec)",
}


def test_each_kind_of_trainer_exit_is_reported_to_the_survivors_with_its_cause(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    victim_ids = [f"victim-{number}" for number in range(len(EXITS))]
    victims = job.ensure_training(*REPLICAS, *victim_ids)[len(trainers) :]
    for victim, (code, cause) in zip(victims, EXITS.items(), strict=True):
        victim.fail_with(code)
        assert job.await_notifications(victim, trainers) == {cause}, code
    job.await_training(*trainers)
    victims[-1].process.close()  # the trainer that called exec() is still running


@pytest.mark.release
def test_ctrl_c_is_reported_as_a_graceful_exit_and_not_as_a_failure(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    """The listener ignores SIGINT and other job-wide signals, so it survives to report the trainer's exit."""
    *survivors, victim = trainers
    (listener,) = victim.last["listeners"]
    for signum in JOB_WIDE_SIGNALS:
        os.kill(listener, signum)
    victim.faulted_incarnations.append(victim.incarnation)
    os.killpg(victim.pid, signal.SIGINT)
    assert job.await_notifications(victim, survivors) == {"left after receiving SIGINT"}
    job.await_training(*survivors)


@pytest.mark.release
def test_replacement_trainers_train_together_after_all_trainers_are_killed(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    for victim in trainers:
        victim.inject_signal(signal.SIGKILL)
    replacements = [job.start(victim.replica_id) for victim in trainers]
    job.await_training(*replacements)


# --- Lighthouse failures ---


@pytest.mark.subset("same state")
@pytest.mark.parametrize("empty_state_dir", [False, True], ids=["same state", "empty state"])
def test_trainers_survive_a_lighthouse_restart(
    job: TrainerJob, trainers: list[Trainer], empty_state_dir: bool
) -> None:
    before = [trainer.incarnation for trainer in trainers]
    job.kill_lighthouse()
    job.start_lighthouse(empty=empty_state_dir)
    job.await_registered(*trainers)
    job.await_training(*trainers)
    assert [trainer.incarnation for trainer in trainers] == before


@pytest.mark.release
def test_a_trainer_killed_during_a_lighthouse_outage_is_reported_afterward(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    *survivors, victim = trainers
    job.kill_lighthouse()
    victim.inject_signal(signal.SIGKILL)
    victim.exit_code()
    job.start_lighthouse()
    causes = {"killed by SIGKILL", "did not come back after the lighthouse restarted"}
    # The cause is SIGKILL only if the lighthouse restarts within the ten seconds for which the killed
    # trainer's listener keeps trying to report the exit.
    assert job.await_notifications(victim, survivors) <= causes
    job.await_training(*survivors)


@pytest.mark.release
def test_a_trainer_replaced_during_a_lighthouse_outage_joins_afterward(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    *survivors, victim = trainers
    job.kill_lighthouse()
    victim.inject_signal(signal.SIGKILL)
    replacement = job.start(victim.replica_id)
    job.start_lighthouse()
    job.await_notifications(victim, survivors)
    job.await_training(*survivors, replacement)


@pytest.mark.release
def test_trainers_are_not_evicted_when_the_lighthouse_is_suspended_and_later_resumed(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    before = [trainer.incarnation for trainer in trainers]
    lines = [trainer.log.count("No response from the lighthouse for") for trainer in trainers]
    job.lighthouse.send_signal(signal.SIGSTOP)
    job.until(
        lambda: all(
            t.log.count("No response from the lighthouse for") > n
            for t, n in zip(trainers, lines, strict=True)
        ),
        "all have logged the outage",
    )
    job.lighthouse.send_signal(signal.SIGCONT)
    job.await_training(*trainers)
    assert [trainer.incarnation for trainer in trainers] == before


# --- Listener failures ---


def test_a_killed_listener_is_replaced_and_the_new_listener_reports_exits(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    *survivors, victim = trainers
    incarnation, (listener,) = victim.incarnation, victim.last["listeners"]
    os.kill(listener, signal.SIGKILL)
    job.until(
        lambda: victim.last["listeners"] not in ([], [listener]) and victim.is_watched,
        "a new listener is running",
    )
    job.await_training(*trainers)
    assert victim.incarnation == incarnation
    victim.inject_signal(signal.SIGKILL)
    assert job.await_notifications(victim, survivors) == {"killed by SIGKILL"}
    job.await_training(*survivors)


@pytest.mark.release
def test_a_suspended_listener_is_replaced_and_its_trainer_rejoins(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    victim = trainers[-1]
    (listener,) = victim.last["listeners"]
    before = victim.incarnation
    victim.faulted_incarnations.append(before)
    os.kill(listener, signal.SIGSTOP)
    job.until(
        lambda: victim.incarnation != before and victim.last["listeners"] not in ([], [listener]),
        "the trainer has rejoined with a new listener",
    )
    job.await_training(*trainers)


@pytest.mark.release
def test_a_trainer_killed_together_with_its_listener_is_reported(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    *survivors, victim = trainers
    (listener,) = victim.last["listeners"]
    os.kill(listener, signal.SIGKILL)
    victim.inject_signal(signal.SIGKILL)
    assert job.await_notifications(victim, survivors) <= {"connection lost", "killed by SIGKILL"}
    job.await_training(*survivors)


# --- Suspended trainers ---


@pytest.mark.subset("SIGSTOP")
@pytest.mark.parametrize("signum", [signal.SIGSTOP, signal.SIGTSTP], ids=["SIGSTOP", "Ctrl-Z"])
def test_a_suspended_trainer_is_reported_as_failed_and_rejoins_when_resumed(
    job: TrainerJob, trainers: list[Trainer], signum: signal.Signals
) -> None:
    *survivors, victim = trainers
    victim.inject_signal(signum)
    assert job.await_notifications(victim, survivors) == {"process stopped (SIGSTOP)"}
    job.await_training(*survivors)
    healed = len(victim.events_of("healed"))
    os.killpg(victim.pid, signal.SIGCONT)
    job.await_training(*trainers)
    assert victim.incarnation not in victim.faulted_incarnations
    assert len(victim.events_of("healed")) > healed


@pytest.mark.release
def test_a_trainer_suspended_for_less_than_the_heartbeat_timeout_is_not_evicted(tmp_path: Path) -> None:
    with TrainerJob(
        tmp_path, *("--heartbeat-timeout-ms=60000", "--thread-heartbeat-timeout-ms=60000")
    ) as job:
        both = job.ensure_training("0", "1")
        before = [trainer.incarnation for trainer in both]
        os.kill(both[1].pid, signal.SIGSTOP)
        stopped_at_s = job.snapshot().uptime_s
        job.until(lambda: job.snapshot().uptime_s > stopped_at_s + 0.5, "half a second has passed")
        os.kill(both[1].pid, signal.SIGCONT)
        job.await_training(*both)
        assert [trainer.incarnation for trainer in both] == before
        assert not any(trainer.events_of("step", committed=False) for trainer in both)
        job.check()


# --- Progress timeouts ---


@pytest.mark.release
@pytest.mark.parametrize("hang_code", ["spin()", "hold_the_gil()"])
def test_a_trainer_that_hangs_past_the_progress_timeout_is_evicted_and_rejoins_when_it_resumes(
    tmp_path: Path, hang_code: str
) -> None:
    """The trainer hangs in a busy loop or while holding the GIL."""
    with TrainerJob(tmp_path) as job:
        both = survivor, victim = job.ensure_training("0", "1", PROCGUARD_PROGRESS_TIMEOUT_SEC="2")
        victim.faulted_incarnations.append(victim.incarnation)
        victim.hang(hang_code)
        assert job.await_notifications(victim, [survivor]) == {"no progress (none for 2 s in compute)"}
        job.await_training(survivor)
        assert job.members()["1"].state is MemberState.FAILED, "heartbeats must not revive it"
        healed = len(victim.events_of("healed"))
        os.kill(victim.pid, signal.SIGUSR1)
        job.await_training(*both)
        assert victim.incarnation not in victim.faulted_incarnations
        assert len(victim.events_of("healed")) > healed
        job.check()


@pytest.mark.release
@pytest.mark.parametrize(
    "hang_code",
    ["spin(manager.report_progress)", "with manager.pause_progress('an evaluation'): spin()"],
    ids=["report_progress", "pause_progress"],
)
def test_a_step_may_exceed_the_progress_timeout_if_it_reports_progress_or_pauses_the_timeout(
    tmp_path: Path, hang_code: str
) -> None:
    """The step calls ``Manager.report_progress`` or runs inside ``Manager.pause_progress``."""
    with TrainerJob(tmp_path) as job:
        both = job.ensure_training("0", "1", PROCGUARD_PROGRESS_TIMEOUT_SEC="2")
        before = [trainer.incarnation for trainer in both]
        both[1].hang(hang_code)
        begun_at_s = job.snapshot().uptime_s
        job.until(lambda: job.snapshot().uptime_s > begun_at_s + 3, "three seconds have passed")
        os.kill(both[1].pid, signal.SIGUSR1)
        job.await_training(*both)
        assert [trainer.incarnation for trainer in both] == before
        assert not any(trainer.events_of("step", committed=False) for trainer in both)
        job.check()


# --- Interrupted healing ---

BALLAST = {"BALLAST_BYTES": str(3 << 24)}


def pause_mid_transfer(job: TrainerJob, mark: Path) -> tuple[list[Trainer], Trainer, Trainer]:
    """Start a fourth trainer, and pause the state transfer that heals it.

    Return the three original trainers, the one among them that sends the state, and the new trainer.
    """
    trainers = job.ensure_training(*REPLICAS, **BALLAST)
    for trainer in trainers:
        trainer.run_code(f"pause_first_transfer({str(mark)!r})")
    job.until(
        lambda: all(trainer.events_of("pause_armed") for trainer in trainers), "all have armed the pause"
    )
    joiner = job.start("joiner", **BALLAST, BALLAST_VALUE="1")  # a heal does not send an equal array
    job.until(
        lambda: any(trainer.events_of("transfer_paused") for trainer in trainers),
        "one has paused its transfer",
    )
    (source,) = [trainer for trainer in trainers if trainer.events_of("transfer_paused")]
    return trainers, source, joiner


@pytest.mark.subset("SIGKILL")
@pytest.mark.parametrize(
    ("signum", "cause"),
    [(signal.SIGKILL, "killed by SIGKILL"), (signal.SIGSTOP, "process stopped (SIGSTOP)")],
    ids=["SIGKILL", "SIGSTOP"],
)
def test_a_joining_trainer_heals_from_another_peer_if_its_source_fails_mid_transfer(
    tmp_path: Path, signum: signal.Signals, cause: str
) -> None:
    """The source, which is the peer that sends the training state, is killed or suspended."""
    mark = tmp_path / "mark"
    with TrainerJob(tmp_path) as job:
        trainers, source, joiner = pause_mid_transfer(job, mark)
        survivors = [trainer for trainer in trainers if trainer is not source]
        source.inject_signal(signum)
        assert job.await_notifications(source, survivors) == {cause}
        job.await_training(*survivors, joiner)
        assert len(joiner.events_of("healed")) == 1, "it heals once, from another source"
        mark.with_suffix(".go").touch()
        if signum is signal.SIGSTOP:
            os.killpg(source.pid, signal.SIGCONT)
            job.await_training(*trainers, joiner)
        job.check()


@pytest.mark.release
def test_peers_keep_training_when_a_joining_trainer_is_killed_during_its_state_transfer(
    tmp_path: Path,
) -> None:
    mark = tmp_path / "mark"
    with TrainerJob(tmp_path) as job:
        trainers, _, joiner = pause_mid_transfer(job, mark)
        job.until(lambda: job.is_watched(joiner), "the joining trainer has a listener")
        joiner.faulted_incarnations.append(str(job.members()["joiner"].incarnation))
        joiner.process.kill()
        mark.with_suffix(".go").touch()
        assert job.await_notifications(joiner, trainers) == {"killed by SIGKILL"}
        job.await_training(*trainers)
        job.check()


# --- Multiple jobs ---


@pytest.mark.release
def test_killing_a_trainer_does_not_affect_another_job_with_the_same_replica_ids(tmp_path: Path) -> None:
    with TrainerJob(tmp_path) as job:
        ours = job.ensure_training("0", "1", PROCGUARD_JOB_ID="train")
        theirs = survivor, victim = job.ensure_training("0", "1", PROCGUARD_JOB_ID="train2")
        before = [trainer.incarnation for trainer in ours]
        steps = [len(trainer.events_of("step", committed=False)) for trainer in ours]
        victim.hang()
        victim.inject_signal(signal.SIGKILL)
        assert job.await_notifications(victim, [survivor]) == {"killed by SIGKILL"}
        job.await_training(survivor)
        job.await_training(*ours)
        assert not any(trainer.events_of("notified") for trainer in ours)
        assert [trainer.incarnation for trainer in ours] == before
        assert [len(trainer.events_of("step", committed=False)) for trainer in ours] == steps
        alive, failed = MemberState.ALIVE, MemberState.FAILED
        for trainers, states in ((ours, [alive, alive]), (theirs, [alive, failed])):
            members = job.members(trainers[0].job_id)
            assert list(members) == ["0", "1"]
            assert [member.state for member in members.values()] == states
            assert [member.ranks[0].process.pid for member in members.values()] == [t.pid for t in trainers]
        job.check()


# --- Child processes ---


@pytest.mark.release
def test_the_exit_of_a_forked_data_loader_worker_is_not_reported_as_a_trainer_failure(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    """The worker also gets a ``UsageError`` when it tries to use the Manager that it inherited."""
    before = [trainer.incarnation for trainer in trainers]
    parent = trainers[-1]
    parent.run_code("emit('reaped', status=os.waitpid(fork(manager, keep_running=False), 0)[1])")
    job.until(lambda: parent.events_of("reaped", status=0), "the child has exited")
    errors = parent.events_of("usage_error")
    assert len(errors) == 3
    assert all(f"belongs to process {parent.pid}" in error["text"] for error in errors)
    job.await_training(*trainers)
    assert [trainer.incarnation for trainer in trainers] == before


@pytest.mark.release
def test_a_killed_trainer_is_reported_even_though_its_child_processes_keep_running(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    *survivors, victim = trainers
    earlier = len(victim.events_of("child"))
    victim.run_code("fork(manager, keep_running=True)")
    victim.run_code(
        "import multiprocessing\n"
        "context = multiprocessing.get_context('fork')\n"
        "context.Process(target=data_loader, args=(manager,), kwargs={'keep_running': True}).start()"
    )
    victim.run_code(
        "import subprocess\nemit('child', pid=subprocess.Popen(['sleep', '1000'], close_fds=False).pid)"
    )
    job.until(lambda: len(victim.events_of("child")) == earlier + 3, "the trainer has three children")
    job.await_training(*trainers)
    victim.inject_signal(signal.SIGKILL)
    assert job.await_notifications(victim, survivors) == {"killed by SIGKILL"}
    children = [psutil.Process(event["pid"]) for event in victim.events_of("child")[earlier:]]
    assert all(child.status() != psutil.STATUS_ZOMBIE for child in children)
    job.await_training(*survivors)
    for child in children:
        child.kill()


# --- Without proactive recovery ---


@pytest.mark.release
def test_with_proactive_recovery_disabled_survivors_of_a_kill_keep_training_without_being_notified(
    job: TrainerJob,
) -> None:
    threaded = {"PROCGUARD_PROACTIVE_RECOVERY": "0", "PROCGUARD_JOB_ID": "threaded"}
    *survivors, victim = job.ensure_training("t0", "t1", "t2", **threaded)
    assert not any(trainer.last["listeners"] for trainer in (*survivors, victim))
    victim.hang()
    victim.inject_signal(signal.SIGKILL)
    job.await_training(*survivors)
    assert job.members("threaded")["t2"].cause == Cause(CauseKind.CONNECTION_LOST)
    assert not any(trainer.events_of("notified") for trainer in survivors)


# --- Invalid settings ---


@contextmanager
def http_server() -> Iterator[int]:
    """Run a plain HTTP server and yield its port."""
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server.server_port
        server.shutdown()
        thread.join()


@pytest.mark.release
def test_a_misconfigured_trainer_exits_with_a_single_error_that_names_the_problem(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    """The cases are an invalid boolean, a missing or wrong lighthouse address, and a duplicate replica ID."""
    holder = trainers[0]
    closed = reserve_ports()
    with http_server() as http:
        cases = [
            (
                {"PROCGUARD_PROACTIVE_RECOVERY": "maybe"},
                "PROCGUARD_PROACTIVE_RECOVERY: 'maybe' is not a boolean",
            ),
            (
                {"PROCGUARD_LIGHTHOUSE": ""},
                "no lighthouse address: start one with `procguard-lighthouse --port 29510` and set",
            ),
            (
                {"PROCGUARD_LIGHTHOUSE": "nowhere.invalid"},
                "the lighthouse at nowhere.invalid:29510",
            ),
            (
                {"PROCGUARD_LIGHTHOUSE": f"localhost:{closed}"},
                f"nothing is listening on port {closed} of localhost",
            ),
            (
                {"PROCGUARD_LIGHTHOUSE": f"127.0.0.1:{http}"},
                f"{http} is the lighthouse's --port",
            ),
            (
                {"PROCGUARD_LIGHTHOUSE": f"127.0.0.1:{job.port + 1}"},
                f"{job.port + 1} is the lighthouse's --port",
            ),
            (
                {"REPLICA_ID": holder.replica_id},
                f"the lighthouse at {job.address} (from PROCGUARD_LIGHTHOUSE) "
                "rejected the request: replica_id "
                f"'{holder.replica_id}' is in use by a running process (pid {holder.pid} on "
                f"{socket.gethostname()})",
            ),
        ]
        misconfigured = [
            job.start("misconfigured", PROCGUARD_CONNECT_TIMEOUT_SEC="1", **environ) for environ, _ in cases
        ]
        codes = [USAGE] * 2 + [LOST_PEERS] * 4 + [FAILED]
        for trainer, (_, message), code in zip(misconfigured, cases, codes, strict=True):
            assert trainer.exit_code() == code
            *_, error = trainer.log.splitlines()
            assert message in error
            assert error.startswith("procguard.errors.")
            assert trainer.log.count("Traceback") == 1
    job.await_training(*trainers)


# --- Invalid traffic ---

IDLE_CONNECTIONS = 200


def tls_client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    tls = ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="lighthouse")
    with pytest.raises(ssl.SSLWantReadError):
        tls.do_handshake()
    return outgoing.read()


FOREIGN_TRAFFIC = {
    "HTTP": b"GET / HTTP/1.1\r\nHost: lighthouse\r\n\r\n",
    "gRPC": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0",
    "TLS": tls_client_hello(),
    "half a ZMTP greeting": b"\xff\0\0\0\0\0\0\0\1\x7f",
    "nothing": b"",
}
HELLO = Hello(
    job_id="ghosts",
    replica_id="ghost",
    token=b"a token of bytes",
    process=Process("nowhere", "", 1, 0),
    min_replicas=1,
)
FRAMES = {
    "empty": b"",
    "garbage": b"\xc1" * (1 << 20),
    "oversized": bytes(2 << 20),
    "another version": msgpack.packb([99, 2, *msgpack.unpackb(encode(HELLO))[2:]]),
    "not a number": encode(HELLO._replace(progress_timeout_s=math.nan)),
    "a map with a key twice": b"\x82\xa1a\x01\xa1a\x02",
}


@pytest.mark.release
def test_invalid_traffic_sent_to_the_lighthouse_ports_does_not_affect_training(
    job: TrainerJob, trainers: list[Trainer]
) -> None:
    before = [trainer.incarnation for trainer in trainers]
    steps = [len(trainer.events_of("step", committed=False)) for trainer in trainers]
    with ExitStack() as noise:
        for port in (job.port, job.port + 1):
            for payload in (*FOREIGN_TRAFFIC.values(), *[b""] * IDLE_CONNECTIONS):
                connection = noise.enter_context(socket.create_connection(("127.0.0.1", port)))
                connection.sendall(payload)
        context = noise.enter_context(zmq.Context())
        for frame in FRAMES.values():
            dealer = noise.enter_context(context.socket(zmq.DEALER))
            dealer.set(zmq.LINGER, 0)
            dealer.connect(f"tcp://{job.address}")
            dealer.send(frame)
        job.lighthouse.error_line("an HTTP or gRPC client")
        job.lighthouse.error_line("Dropped an invalid frame:")
        job.await_training(*trainers)
    assert job.members().keys() >= set(REPLICAS)
    assert [trainer.incarnation for trainer in trainers] == before
    assert [len(trainer.events_of("step", committed=False)) for trainer in trainers] == steps


@pytest.mark.release
def test_a_late_heartbeat_or_reconnect_does_not_revive_a_replica_that_was_marked_as_failed(
    job: TrainerJob,
) -> None:
    lighthouse = job.lighthouse
    welcome = lighthouse.answer(HELLO)
    assert isinstance(welcome, Welcome)
    killed = Cause(CauseKind.PROCESS_EXIT, signal=signal.SIGKILL)
    assert isinstance(lighthouse.answer(Obituary("ghosts", HELLO.token, HELLO.process, killed)), Ack)
    heartbeat = Heartbeat(HELLO.token, welcome.incarnation, True, False, Phase.COMPUTE, 1, 1)
    assert lighthouse.answer(heartbeat) == Rejoin(HELLO.token, welcome.incarnation, killed)
    assert isinstance(lighthouse.answer(HELLO._replace(claim=Claim(welcome.incarnation, None))), Rejected)
    ghost = job.members("ghosts")["ghost"]
    assert (ghost.state, ghost.incarnation) == (MemberState.FAILED, welcome.incarnation)
