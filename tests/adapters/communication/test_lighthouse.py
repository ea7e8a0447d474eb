"""``LighthouseAdapter``, which reports to the guard which workers are alive, failed or ready.

The guard is the process supervisor. The lighthouse is the coordination server: workers send it heartbeats,
and it lists them as members and groups them into a quorum (the replicas that train together). The adapter
polls the lighthouse and forwards heartbeats and failures to the guard. During a lighthouse outage, it
generates substitute heartbeats, so that the guard does not treat live workers as failed.

``harness`` holds an adapter that is connected to a fake lighthouse.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

from procguard.adapters import LighthouseAdapter, WorkerFailure
from procguard.client.membership.membership import this_process
from procguard.errors import UsageError
from procguard.guard.communication.lighthouse import is_process_alive
from procguard.guard.monitoring.monitor import ProcessMonitor
from procguard.guard.remote.messages import REMOTE_VARIABLES
from procguard.wire.codec import decode, encode
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Incarnation,
    Notice,
    NoticeBatch,
    Phase,
    Process,
    QuorumId,
    Settings,
)
from procguard.wire.protocol import Message
from procguard.wire.snapshot_messages import (
    JobView,
    MemberState,
    MemberView,
    NoticeView,
    QuorumView,
    RankView,
    Snapshot,
    SnapshotRequest,
)
from tests.harness.waiting import until
from tests.trainer_job import TrainerJob

SETTINGS = Settings(0.1, 1.0, 5.0, 0.3, 60.0)
TIMED_OUT = Cause(CauseKind.HEARTBEAT_TIMEOUT)
REMOTE_PROCESS = Process("elsewhere", "boot", 77, 1)


def member(
    name, number=1, state=MemberState.ALIVE, in_state_s=10.0, beat_age_s=0.1, process=REMOTE_PROCESS
) -> MemberView:
    rank = RankView(0, False, beat_age_s, 5, Phase.COMPUTE, process)
    return MemberView(name, state, in_state_s, 5, Incarnation(7, number), 1, (rank,), False, None)


def notice(name, number=1, cause=TIMED_OUT) -> Notice:
    return Notice(name, Incarnation(7, number), cause, 5)


def job(*members, quorum=(), age_s=1.0, number=1, notices=(), job_id="default") -> JobView:
    formed = QuorumView(QuorumId(7, number), age_s, tuple(quorum)) if quorum else None
    shown = tuple(NoticeView(1.0, each) for each in notices)
    return JobView(job_id, 1, 0, tuple(members), formed, None, shown)


class FakeTransport:
    """A fake lighthouse connection that answers each snapshot request with the jobs that the test sets."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.jobs: tuple[JobView, ...] = ()
        self.answers = True
        self.uptime_s = 100.0
        self.is_broken = False
        self.published: list[bytes] = []
        self.incoming: list[bytes] = []
        self.request_count = 0
        self.topics: tuple[int, list[bytes]] = (0, [])
        self.closed = False

    def set_jobs(self, *jobs: JobView) -> None:
        """Set the jobs, and wait until the adapter has polled them."""
        with self.changed:
            self.jobs = jobs
            request_count = self.request_count
        until(lambda: self.request_count >= request_count + 2)

    def publish(self, message: Message) -> None:
        with self.changed:
            self.published.append(b"default\0" + encode(message))

    def send(self, frame: bytes) -> bool:
        assert isinstance(decode(frame), SnapshotRequest)
        with self.changed:
            self.request_count += 1
            if self.answers:
                self.incoming.append(encode(Snapshot(7, self.uptime_s, SETTINGS, self.jobs, ())))
        return True

    def wait(self, timeout_s: float, fds: Iterable[int] = ()) -> list[int]:
        if self.is_broken:
            raise OSError("broken")
        with self.changed:
            self.changed.wait_for(lambda: self.incoming or self.published, min(timeout_s, 0.005))
        return list(fds)[:0]

    def receive(self, count_max: int) -> list[bytes]:
        with self.changed:
            taken, self.incoming = self.incoming, []
        return taken

    def notices(self, count_max: int) -> list[bytes]:
        with self.changed:
            taken, self.published = self.published, []
        return taken

    def listen(self, notice_port: int, topics: Iterable[bytes]) -> None:
        self.topics = notice_port, list(topics)

    def reconnect(self) -> None:
        pass

    def explain(self) -> str:
        return ""

    def close(self) -> None:
        self.closed = True


class AdapterHarness:
    """An adapter connected to a fake lighthouse, with the heartbeats and failures that it has reported."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, **options: object) -> None:
        monkeypatch.setattr("procguard.guard.communication.lighthouse.POLL_INTERVAL_S", 0.005)
        monkeypatch.setattr("procguard.guard.communication.lighthouse.WAIT_READY_POLL_INTERVAL_S", 0.005)
        self.transport = FakeTransport()
        self.heartbeats: list[str] = []
        self.failures: list[WorkerFailure] = []
        self.adapter = LighthouseAdapter(timeout=20_000, connect=lambda: self.transport, **options)  # type: ignore[arg-type]
        self.adapter.set_heartbeat_callback(self.heartbeats.append)
        self.adapter.set_failure_callback(self.failures.extend)
        for worker_id in ("a", "b"):
            self.adapter.register_worker(worker_id)


@pytest.fixture
def harness(monkeypatch: pytest.MonkeyPatch) -> Iterator[AdapterHarness]:
    made = AdapterHarness(monkeypatch)
    made.adapter.initialize()
    yield made
    made.adapter.close()


# --- heartbeats and failures


def test_the_adapter_subscribes_to_failure_notifications(harness: AdapterHarness) -> None:
    assert harness.transport.topics == (29511, [b"default\0"])


def test_heartbeats_are_forwarded_only_for_workers_that_are_alive_and_registered(
    harness: AdapterHarness,
) -> None:
    harness.transport.set_jobs(
        job(member("a"), member("b", state=MemberState.FAILED), member("unregistered"))
    )
    until(lambda: len(harness.heartbeats) >= 1)
    assert set(harness.heartbeats) == {"a"}
    assert harness.adapter.connected_workers() == ["a"]


def test_no_more_heartbeats_are_forwarded_once_a_worker_stops_sending_them(harness: AdapterHarness) -> None:
    began = time.monotonic()
    harness.transport.set_jobs(job(member("a", beat_age_s=0.0)))
    until(lambda: harness.heartbeats)

    def age_heartbeat() -> None:
        harness.transport.jobs = (job(member("a", beat_age_s=time.monotonic() - began + 5.0)),)

    age_heartbeat()
    harness.transport.set_jobs(*harness.transport.jobs)
    before = len(harness.heartbeats)
    for _ in range(5):
        age_heartbeat()
        harness.transport.set_jobs(*harness.transport.jobs)
    assert len(harness.heartbeats) == before


def test_a_failure_seen_in_both_a_notification_and_a_poll_is_reported_once(harness: AdapterHarness) -> None:
    harness.transport.set_jobs(job(member("a")))
    harness.transport.publish(NoticeBatch(7, 1, (notice("a"), notice("unregistered"))))
    until(lambda: harness.failures)
    harness.transport.set_jobs(job(member("a", state=MemberState.FAILED), notices=[notice("a")]))
    assert harness.failures == [WorkerFailure("a", "heartbeat timed out", 77, "elsewhere")]


def test_a_failure_is_reported_from_polling_if_its_notification_was_missed(harness: AdapterHarness) -> None:
    harness.transport.set_jobs(job(member("a")))
    harness.transport.set_jobs(job(member("a", 2), notices=[notice("a")]))
    until(lambda: harness.failures)
    assert harness.failures == [WorkerFailure("a", "heartbeat timed out", 0, "")]


def test_failures_that_happened_before_the_adapter_started_are_not_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = AdapterHarness(monkeypatch)
    harness.transport.jobs = (job(member("a", 2), notices=[notice("a")]),)
    with harness.adapter:
        harness.transport.set_jobs(*harness.transport.jobs)
        harness.transport.publish(NoticeBatch(7, 2, (notice("b"),)))
        until(lambda: harness.failures)
        assert [failure.worker_id for failure in harness.failures] == ["b"]


@pytest.mark.parametrize(
    "kind",
    [CauseKind.LEFT, CauseKind.PROCESS_EXIT, CauseKind.PROCESS_REPLACED, CauseKind.SUPERSEDED],
)
def test_failures_caused_by_a_process_exit_are_not_forwarded_to_the_guard(
    harness: AdapterHarness, kind: CauseKind
) -> None:
    """The guard detects process exits itself."""
    harness.transport.set_jobs(job(member("a"), member("b")))
    harness.transport.publish(NoticeBatch(7, 1, (notice("a", cause=Cause(kind)), notice("b"))))
    until(lambda: harness.failures)
    assert [failure.worker_id for failure in harness.failures] == ["b"]


def test_callback_exceptions_and_malformed_messages_do_not_stop_the_adapter(harness: AdapterHarness) -> None:
    def failing_callback(failures: object) -> None:
        raise RuntimeError("mine")

    harness.adapter.set_heartbeat_callback(failing_callback)
    harness.adapter.set_failure_callback(failing_callback)
    with harness.transport.changed:
        harness.transport.incoming.append(b"\xc1")
        harness.transport.published.append(b"default\0\xc1")
    harness.transport.publish(NoticeBatch(7, 1, (notice("a"),)))
    harness.transport.set_jobs(job(member("a")))
    until(lambda: harness.adapter.connected_workers() == ["a"])


def test_sending_a_command_is_unsupported_and_the_error_suggests_the_zmq_adapter(
    harness: AdapterHarness,
) -> None:
    assert harness.adapter.send_command("a", "save") is False
    assert "adapter_type zmq" in harness.adapter.request("a", "save").error
    assert harness.adapter.send_heartbeat("a") is True
    assert harness.adapter.send_heartbeat("c") is False
    harness.adapter.unregister_worker("a")
    assert harness.adapter.send_heartbeat("a") is False


def test_the_replica_ids_option_maps_a_worker_id_to_its_name_at_the_lighthouse(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The mapping applies to forwarded heartbeats and to the worker's ``REPLICA_ID`` environment variable."""
    harness = AdapterHarness(monkeypatch, replica_ids={"a": "group-0"}, job_id="train")
    with harness.adapter as adapter:
        harness.transport.set_jobs(job(member("group-0"), job_id="train"))
        until(lambda: harness.heartbeats)
        assert set(harness.heartbeats) == {"a"}
        assert adapter.environment("a") == {
            "PROCGUARD_LIGHTHOUSE": "127.0.0.1:29510",
            "PROCGUARD_JOB_ID": "train",
            "REPLICA_ID": "group-0",
        }
        assert adapter.environment("b")["REPLICA_ID"] == "b"
        assert adapter.environment("b").keys() <= REMOTE_VARIABLES
    assert LighthouseAdapter().environment("a")["PROCGUARD_JOB_ID"] == "default"


def test_heartbeats_and_failures_of_a_replica_are_reported_for_every_worker_mapped_to_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = AdapterHarness(monkeypatch, replica_ids={"a": "group-0", "b": "group-0"})
    with harness.adapter as adapter:
        harness.transport.set_jobs(job(member("group-0")))
        until(lambda: set(harness.heartbeats) == {"a", "b"})
        assert adapter.connected_workers() == ["a", "b"]
        harness.transport.publish(NoticeBatch(7, 1, (notice("group-0"),)))
        until(lambda: harness.failures)
        assert [(failure.worker_id, failure.pid) for failure in harness.failures] == [("a", 0), ("b", 0)]
        adapter.unregister_worker("a")
        assert adapter.connected_workers() == ["b"]


def test_an_unreachable_lighthouse_is_logged_and_retried(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    harness = AdapterHarness(monkeypatch)
    harness.transport.answers = False
    harness.adapter._timeout_s = 0.01
    with harness.adapter:
        assert "127.0.0.1:29510; retrying" in caplog.text
        assert harness.adapter.connected_workers() == []
        harness.transport.answers = True
        harness.transport.set_jobs(job(member("a")))
        until(lambda: harness.adapter.connected_workers() == ["a"])
    assert harness.transport.closed


@pytest.mark.parametrize("options", [{"keys": "/no/such.key"}, {"port_base": 0}, {"host": ""}])
def test_initialize_rejects_an_invalid_configuration(options: dict[str, Any]) -> None:
    with pytest.raises(UsageError, match=r"communication\.adapter_config: "):
        LighthouseAdapter(**options).initialize()


# --- a lighthouse that does not answer


def heartbeats_continue(harness: AdapterHarness) -> bool:
    before = len(harness.heartbeats)
    return bool(until(lambda: len(harness.heartbeats) >= before + 10))


def workers_with_heartbeats(harness: AdapterHarness) -> set[str]:
    """Return the IDs of the workers whose heartbeats are reported from now on."""
    before = len(harness.heartbeats)
    assert heartbeats_continue(harness)
    return set(harness.heartbeats[before:])


def stop_answering(transport: FakeTransport) -> None:
    with transport.changed:
        transport.answers = False
        transport.incoming.clear()


def test_workers_do_not_hit_the_guards_heartbeat_timeout_during_a_lighthouse_outage(
    harness: AdapterHarness,
) -> None:
    timeout_s = 0.5
    failed: list[str] = []
    monitor = ProcessMonitor(heartbeat_timeout=timeout_s, zombie_detection=False)
    monitor.set_failure_callback(failed.extend)
    monitor.register_worker("a", {"pid": os.getpid()})
    harness.adapter.set_heartbeat_callback(monitor.heartbeat)
    harness.transport.set_jobs(job(member("a", beat_age_s=0.0)))
    monitor.start()
    try:
        stop_answering(harness.transport)
        end = time.monotonic() + 2 * timeout_s
        until(lambda: failed or time.monotonic() > end)
        assert failed == []
    finally:
        monitor.stop()


@pytest.mark.parametrize("connection_raises", [False, True])
def test_substitute_heartbeats_during_an_outage_cover_only_workers_that_had_not_failed(
    harness: AdapterHarness, connection_raises: bool
) -> None:
    harness.adapter.register_worker("c")
    failed_member = member("b", state=MemberState.FAILED)
    harness.transport.set_jobs(job(member("a"), failed_member, member("c", state=MemberState.SUSPECT)))
    stop_answering(harness.transport)
    harness.transport.is_broken = connection_raises
    assert heartbeats_continue(harness)
    assert workers_with_heartbeats(harness) == {"a", "c"}


def test_a_worker_restarted_during_an_outage_gets_no_substitute_heartbeats(harness: AdapterHarness) -> None:
    harness.transport.set_jobs(job(member("a"), member("b")))
    stop_answering(harness.transport)
    assert heartbeats_continue(harness)
    harness.adapter.register_worker("a")
    harness.transport.set_jobs()  # waits for any poll in progress to finish
    assert workers_with_heartbeats(harness) == {"b"}


def test_a_worker_whose_local_process_has_exited_gets_no_substitute_heartbeats(
    harness: AdapterHarness,
) -> None:
    own = this_process()
    gone = own._replace(start_time=own.start_time + 1)
    harness.transport.set_jobs(job(member("a", process=gone), member("b", process=own)))
    stop_answering(harness.transport)
    assert heartbeats_continue(harness)
    assert workers_with_heartbeats(harness) == {"b"}


def test_substitute_heartbeats_stop_once_the_lighthouse_is_reachable_again(harness: AdapterHarness) -> None:
    harness.transport.set_jobs(job(member("a"), member("b")))
    stop_answering(harness.transport)
    assert heartbeats_continue(harness)
    harness.transport.answers = True
    harness.transport.set_jobs(job(member("b")))
    assert workers_with_heartbeats(harness) == {"b"}


def test_workers_get_substitute_heartbeats_while_they_reconnect_to_a_restarted_lighthouse(
    harness: AdapterHarness,
) -> None:
    """This covers a worker that the new lighthouse does not list yet, but not one that it lists as failed."""
    harness.transport.set_jobs(job(member("a"), member("b")))
    harness.transport.uptime_s = 0.1
    harness.transport.set_jobs(job(member("b", state=MemberState.FAILED)))
    assert workers_with_heartbeats(harness) == {"a"}
    stop_answering(harness.transport)
    assert workers_with_heartbeats(harness) == {"a"}


def test_wait_ready_returns_false_without_blocking_after_the_lighthouse_connection_breaks(
    harness: AdapterHarness,
) -> None:
    harness.transport.set_jobs(job(member("a"), quorum=["a"]))
    harness.transport.is_broken = True
    until(lambda: harness.adapter.connected_workers() == [])
    for _ in range(1000):
        assert harness.adapter.wait_ready(["a"], 0.0) is False
    assert harness.adapter.send_heartbeat("a") is True


# --- readiness


@pytest.mark.parametrize(
    ("job_view", "is_ready"),
    [
        (job(member("a"), member("b"), quorum=["a", "b"]), True),
        (job(member("a"), member("b"), member("c"), quorum=["a", "b", "c"]), True),
        (job(member("a"), member("b")), False),
        (job(member("a"), member("b"), quorum=["a"]), False),
        (job(member("a"), quorum=["a"]), False),
        (job(member("a"), member("b", in_state_s=0.5), quorum=["a", "b"]), False),
        (job(member("a"), member("b", state=MemberState.SUSPECT), quorum=["a", "b"]), False),
        (job(member("a"), member("b", state=MemberState.FAILED), quorum=["a", "b"]), False),
        (job(member("a"), member("b"), quorum=["a", "b"], job_id="other"), False),
    ],
)
def test_wait_ready_requires_all_workers_to_be_alive_and_in_a_quorum_formed_after_they_joined(
    harness: AdapterHarness, job_view: JobView, is_ready: bool
) -> None:
    harness.transport.set_jobs(job_view)
    assert harness.adapter.wait_ready(["a", "b"], 20.0 if is_ready else 0.05) is is_ready


def test_a_worker_whose_process_has_exited_is_not_ready_even_if_the_lighthouse_lists_it(
    harness: AdapterHarness,
) -> None:
    own = this_process()
    harness.transport.set_jobs(job(member("a", process=own), quorum=["a"]))
    assert harness.adapter.wait_ready(["a"], 20.0) is True
    harness.transport.set_jobs(
        job(member("a", process=own._replace(start_time=own.start_time + 1)), quorum=["a"])
    )
    assert harness.adapter.wait_ready(["a"], 0.05) is False


def test_a_worker_stays_ready_after_a_brief_disconnect_but_not_after_a_restart(
    harness: AdapterHarness,
) -> None:
    """In both cases, the worker was last marked alive after the current quorum had formed."""
    harness.transport.set_jobs(job(member("a"), quorum=["a"]))
    harness.transport.set_jobs(job(member("a", in_state_s=0.1), quorum=["a"], age_s=2.0))
    assert harness.adapter.wait_ready(["a"], 20.0) is True
    harness.transport.set_jobs(job(member("a", 2, in_state_s=0.1), quorum=["a"], age_s=2.0))
    assert harness.adapter.wait_ready(["a"], 0.05) is False


def test_a_blocked_wait_ready_returns_true_when_the_worker_is_ready_and_false_on_close(
    harness: AdapterHarness,
) -> None:
    answers: list[bool] = []

    def wait() -> None:
        answers.append(harness.adapter.wait_ready(["a"], 20.0))

    waiting = threading.Thread(target=wait)
    waiting.start()
    harness.transport.set_jobs(job(member("a"), quorum=["a"]))
    waiting.join(20.0)
    harness.transport.set_jobs()
    waiting = threading.Thread(target=wait)
    waiting.start()
    harness.adapter.close()
    waiting.join(20.0)
    assert answers == [True, False]
    assert harness.adapter.wait_ready([], 0.0) is True


def test_is_process_alive_detects_exits_only_on_the_local_machine() -> None:
    """A process on another host, from another boot or in another PID namespace is assumed to be alive."""
    own = this_process()
    assert is_process_alive(own)
    assert not is_process_alive(own._replace(start_time=own.start_time + 1))
    assert not is_process_alive(own._replace(pid=2**22 + 1))
    assert is_process_alive(own._replace(pid=2**22 + 1, host="elsewhere"))
    assert is_process_alive(own._replace(pid=2**22 + 1, boot_id="another"))
    assert is_process_alive(own._replace(pid=2**22 + 1, pid_namespace=own.pid_namespace + 1)), (
        "in a container"
    )
    assert not is_process_alive(own._replace(pid=2**22 + 1, pid_namespace=0)), (
        "an unknown PID namespace counts as local"
    )
    assert is_process_alive(REMOTE_PROCESS)


# --- end to end


@pytest.mark.slow
def test_the_adapter_reports_readiness_heartbeats_and_a_frozen_worker_in_a_real_training_job(
    tmp_path: Path,
) -> None:
    """With a real lighthouse and two training processes, one process is frozen with SIGSTOP.

    The adapter reports it as failed exactly once, and the workers are ready again after it is replaced.
    """
    heartbeats: set[str] = set()
    failures: list[WorkerFailure] = []
    with TrainerJob(tmp_path, "--heartbeat-timeout-ms=2000") as training:
        adapter = LighthouseAdapter("127.0.0.1", training.port, timeout=20_000)
        adapter.set_heartbeat_callback(heartbeats.add)
        adapter.set_failure_callback(failures.extend)
        with adapter:
            for worker_id in ("a", "b"):
                adapter.register_worker(worker_id)
            assert adapter.wait_ready(["a", "b"], 0.2) is False
            first, second = training.ensure_training("a", "b")
            assert adapter.wait_ready(["a", "b"], 20.0) is True
            until(lambda: heartbeats == {"a", "b"})
            second.inject_signal(signal.SIGSTOP)
            until(lambda: failures)
            [failure] = failures
            assert (failure.worker_id, failure.pid) == ("b", second.pid)
            assert failure.host == os.uname().nodename
            assert adapter.wait_ready(["a", "b"], 0.2) is False
            second.process.kill()
            second.exit_code()
            training.ensure_training("a", "b")
            assert adapter.wait_ready(["a", "b"], 20.0) is True
            assert len(failures) == 1
            assert first.is_running
