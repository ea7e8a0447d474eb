"""``WorkerConnections``: how processes and connections map to workers.

A process sends a hello message to state which worker it belongs to. It is then assigned an incarnation, which
distinguishes it from the worker's other processes.
"""

from __future__ import annotations

from procguard.adapters.communication.workers import PROCESSES_PER_WORKER_MAX, WorkerConnections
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


def test_a_worker_connects_and_sends_heartbeats() -> None:
    table = connections("a")
    assert table.handle_hello(b"p", hello_from("a")) == Welcome(9, Incarnation(9, 1), 2, 0, SETTINGS)
    assert table.handle_heartbeat(b"p", beat()) == "a"
    assert (table.connected(), table.peer_of("a")) == (["a"], b"p")


def test_a_repeated_hello_keeps_the_incarnation_and_updates_the_connection() -> None:
    table = connections("a")
    first = table.handle_hello(b"p", hello_from("a"))
    assert table.handle_hello(b"q", hello_from("a")) == first
    assert table.peer_of("a") == b"q"


def test_a_heartbeat_on_a_new_connection_reroutes_commands() -> None:
    table = connections("a")
    table.handle_hello(b"p", hello_from("a"))
    assert table.handle_heartbeat(b"q", beat()) == "a"
    assert table.peer_of("a") == b"q"


def test_unknown_peers_are_asked_for_a_hello_or_rejected() -> None:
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


def test_commands_go_to_the_process_that_sent_the_latest_hello() -> None:
    """Heartbeats are accepted from all processes of the worker."""
    table = connections("a")
    table.handle_hello(b"p", hello_from("a", 1))
    table.handle_hello(b"q", hello_from("a", 2))
    assert table.handle_heartbeat(b"p", beat(1)) == table.handle_heartbeat(b"q", beat(2)) == "a"
    assert table.peer_of("a") == b"q"
    table.handle_hello(b"p", hello_from("a", 1))
    assert table.peer_of("a") == b"p"


def test_a_process_belongs_only_to_the_worker_of_its_latest_hello() -> None:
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
