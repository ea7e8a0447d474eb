"""``WorkerConnections``, the table in which the process supervisor tracks each worker's connection.

The supervisor first registers a worker ID. A process then connects and sends a handshake message, called a
hello, with that ID. The reply assigns the process an incarnation, a number that distinguishes it from other
processes with the same worker ID.
"""

from __future__ import annotations

from procguard.guard.communication.workers import PROCESSES_PER_WORKER_MAX, WorkerConnections
from procguard.wire.guard_messages import GUARD_JOB_ID
from procguard.wire.messages import Heartbeat, HelloWanted, Incarnation, Phase, Rejected, Settings, Welcome
from tests.client.fakes import hello

SETTINGS = Settings(1.0, 10.0, 10.0, 10.0, 0.0)


def token(number: int) -> bytes:
    return b"%016d" % number


def hello_from(worker_id: str, number: int = 1, job_id: str = GUARD_JOB_ID):
    return hello(worker_id, token=token(number), job_id=job_id)


def beat(number: int = 1) -> Heartbeat:
    return Heartbeat(token(number), Incarnation(9, 1), False, False, Phase.COMPUTE, 1, 0)


def connections(*worker_ids: str) -> WorkerConnections:
    table = WorkerConnections(9, 2, SETTINGS)
    for worker_id in worker_ids:
        table.register(worker_id)
    return table


def test_after_a_hello_a_worker_is_listed_as_connected_and_its_heartbeats_are_accepted() -> None:
    table = connections("a")
    assert table.handle_hello(b"p", hello_from("a")) == Welcome(9, Incarnation(9, 1), 2, 0, SETTINGS)
    assert table.handle_heartbeat(b"p", beat()) == "a"
    assert (table.connected(), table.peer_of("a")) == (["a"], b"p")


def test_a_repeated_hello_on_a_new_connection_keeps_the_incarnation_and_switches_connections() -> None:
    table = connections("a")
    first = table.handle_hello(b"p", hello_from("a"))
    assert table.handle_hello(b"q", hello_from("a")) == first
    assert table.peer_of("a") == b"q"


def test_a_heartbeat_on_a_new_connection_makes_it_the_workers_current_connection() -> None:
    table = connections("a")
    table.handle_hello(b"p", hello_from("a"))
    assert table.handle_heartbeat(b"q", beat()) == "a"
    assert table.peer_of("a") == b"q"


def test_a_heartbeat_without_a_hello_and_a_hello_for_an_unknown_worker_or_job_are_not_accepted() -> None:
    """The sender of the heartbeat is asked to send a hello first. The invalid hellos are rejected."""
    table = connections("a")
    assert table.handle_heartbeat(b"p", beat()) == HelloWanted(9)
    stranger = table.handle_hello(b"p", hello_from("b"))
    assert isinstance(stranger, Rejected)
    assert "no worker 'b'" in stranger.text
    trainer = table.handle_hello(b"p", hello_from("a", job_id="train"))
    assert isinstance(trainer, Rejected)
    assert "PROCGUARD_LIGHTHOUSE" in trainer.text
    assert table.connected() == []


def test_a_reregistered_worker_must_send_a_new_hello() -> None:
    table = connections("a")
    table.handle_hello(b"p", hello_from("a"))
    table.register("a")
    assert table.peer_of("a") is None
    assert table.handle_heartbeat(b"p", beat()) == HelloWanted(9)
    table.unregister("a")
    assert not table.is_registered("a")
    table.unregister("a")


def test_with_two_processes_for_one_worker_commands_go_to_the_one_that_sent_the_latest_hello() -> None:
    """Heartbeats are still accepted from both processes."""
    table = connections("a")
    table.handle_hello(b"p", hello_from("a", 1))
    table.handle_hello(b"q", hello_from("a", 2))
    assert table.handle_heartbeat(b"p", beat(1)) == table.handle_heartbeat(b"q", beat(2)) == "a"
    assert table.peer_of("a") == b"q"
    table.handle_hello(b"p", hello_from("a", 1))
    assert table.peer_of("a") == b"p"


def test_a_process_that_sends_a_hello_with_another_worker_id_moves_to_that_worker() -> None:
    table = connections("a", "b")
    table.handle_hello(b"p", hello_from("a"))
    table.handle_hello(b"p", hello_from("b"))
    assert table.handle_heartbeat(b"p", beat()) == "b"
    assert (table.connected(), table.peer_of("a")) == (["b"], None)
    table.unregister("a")
    assert table.handle_heartbeat(b"p", beat()) == "b"


def test_the_oldest_process_is_dropped_if_a_worker_has_too_many_processes() -> None:
    table = connections("a")
    for number in range(PROCESSES_PER_WORKER_MAX + 1):
        table.handle_hello(b"p", hello_from("a", number))
    assert table.handle_heartbeat(b"p", beat(0)) == HelloWanted(9)
    assert table.handle_heartbeat(b"p", beat(1)) == "a"
