"""Detection and handling of gray failures, in which a replica is faulty or slow but has not crashed.

The tests that train use a real lighthouse and run each replica's Manager in a thread.
"""

from __future__ import annotations

import socket
import threading
import time
from contextlib import ExitStack
from datetime import timedelta

import pytest

from tests.harness.waiting import until

np = pytest.importorskip("numpy")

from benchmarks.fleet import lighthouse  # noqa: E402
from procguard import exit_codes  # noqa: E402
from procguard.adapters.collective import RingProcessGroup  # noqa: E402
from procguard.cli import lighthouse_status  # noqa: E402
from procguard.client import Manager  # noqa: E402
from procguard.client.healing import fetch  # noqa: E402
from procguard.client.membership.diagnosis import unreachable  # noqa: E402
from procguard.env import parse_address  # noqa: E402
from procguard.errors import ReplicaQuarantined, UsageError  # noqa: E402
from tests.harness.waiting import LONG_DEADLINE_S  # noqa: E402

pytestmark = pytest.mark.slow

FLAGS = "--heartbeat-timeout-ms=20000 --thread-heartbeat-timeout-ms=20000 --stall-timeout-ms=500"
QUARANTINE_FLAGS = "--quarantine-backoff-ms=100 --quarantine-probes=1"


@pytest.fixture(scope="module")
def lighthouse_address():
    """Yield the address of a lighthouse that the tests of this module share."""
    with lighthouse(*FLAGS.split(), *QUARANTINE_FLAGS.split()) as lighthouse_address:
        yield lighthouse_address


class ThreadReplicas:
    """Replicas that train in threads, with the averaged gradients and the error of each."""

    def __init__(self, lighthouse_address, job_id, stack):
        self._address, self._job_id, self._stack = lighthouse_address, job_id, stack
        self.averages, self.errors, self.managers = {}, {}, {}

    def start(self, name, gradient, state=None, **options):
        """Train a replica in a thread. ``gradient(manager)`` returns its gradient value for the step."""
        state = state or {"weights": np.zeros(1)}
        manager = self.managers[name] = Manager(
            RingProcessGroup(),
            state.update,
            lambda: state,
            2,
            lighthouse_addr=self._address,
            job_id=self._job_id,
            replica_id=name,
            **options,
        )
        averages = self.averages[name] = []

        def train():
            try:
                while True:
                    manager.start_quorum()
                    time.sleep(0.02)
                    value = np.full(3, gradient(manager), np.float32)
                    manager.allreduce(value).wait()
                    if manager.should_commit():
                        averages.append((manager.num_participants(), float(value[0])))
            except Exception as error:  # noqa: BLE001  # a shutdown also ends the loop with an error
                self.errors[name] = error

        thread = threading.Thread(target=train, daemon=True)
        thread.start()
        self._stack.callback(thread.join, LONG_DEADLINE_S)
        self._stack.callback(manager.shutdown, False)

    def view(self):
        target = lighthouse_status.Target(parse_address(self._address), "the test")
        return lighthouse_status.ask(target, self._job_id, LONG_DEADLINE_S).jobs[0]

    def until(self, condition):
        until(condition, lambda: (self.errors, self.view().health))


@pytest.fixture
def job(lighthouse_address, request):
    with ExitStack() as stack:
        yield ThreadReplicas(lighthouse_address, request.node.name, stack)


def test_a_replica_with_nan_gradients_is_excluded_from_the_average_and_then_quarantined(job):
    """Quarantine removes the replica from the quorum, and its training loop raises ``ReplicaQuarantined``."""
    is_broken = threading.Event()
    job.start("a", lambda manager: 1.0, on_nonfinite="exclude")
    job.start("b", lambda manager: 2.0, on_nonfinite="exclude")
    job.start("c", lambda manager: np.nan if is_broken.is_set() else 6.0, on_nonfinite="exclude")
    job.until(lambda: (3, 3.0) in job.averages["a"])
    is_broken.set()
    job.until(lambda: "c" in job.errors)
    assert isinstance(job.errors["c"], ReplicaQuarantined)
    assert exit_codes.code_for(job.errors["c"]) == 94
    averages = job.averages["a"]
    assert set(averages[averages.index((3, 3.0)) :]) == {(3, 3.0), (3, 1.5), (2, 1.5)}


def test_the_lighthouse_status_names_a_hanging_replica_and_shows_its_stack_trace(job):
    released = threading.Event()

    def hangs_in_step_five(manager):
        if manager.current_step() == 5:
            released.wait(LONG_DEADLINE_S)
        return 1.0

    job.start("a", lambda manager: 1.0)
    job.start("b", hangs_in_step_five)
    try:
        job.until(lambda: "hangs_in_step_five" in job.view().health.stack)
        assert job.view().health.waited_for == ("b",)
    finally:
        released.set()


def test_a_state_transfer_that_keeps_making_progress_may_outlast_the_manager_timeout(job, monkeypatch):
    """A joining replica loads the weights from a peer slowly, and still receives all of them."""
    options = {"timeout": timedelta(seconds=1)}
    for name in "ab":
        job.start(
            name, lambda manager: 1.0, {"weights": np.ones(48 << 20, np.uint8)}, init_sync=False, **options
        )
    job.until(lambda: len(job.averages["a"]) > 2)
    decode = fetch.decode

    def slow_decode(read_into, *arguments):
        def slow_read(view):
            time.sleep(0.06)
            read_into(view)

        return decode(slow_read, *arguments)

    monkeypatch.setattr(fetch, "decode", slow_decode)
    state = {"weights": np.zeros(1)}
    job.start("c", lambda manager: 1.0, state, init_sync=False, **options)
    job.until(lambda: (3, 1.0) in job.averages["c"])
    assert state["weights"].sum() == 48 << 20


@pytest.mark.core
def test_the_reachability_check_reports_only_addresses_that_do_not_accept_connections():
    with socket.create_server(("127.0.0.1", 0)) as listening, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        good, bad = (f"127.0.0.1:{sock.getsockname()[1]}" for sock in (listening, closed))
        assert unreachable([good, bad, "not an address"]) == (bad,)


def test_the_manager_rejects_an_unknown_value_for_its_on_nonfinite_option(lighthouse_address):
    with pytest.raises(UsageError, match=r"on_nonfinite.*'skip'"):
        Manager(RingProcessGroup(), None, None, 1, lighthouse_addr=lighthouse_address, on_nonfinite="skip")
