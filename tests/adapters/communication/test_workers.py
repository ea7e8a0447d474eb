"""``WorkerConnections``: how processes and connections map to workers."""

from __future__ import annotations

from procguard.adapters.communication.workers import PROCESSES_PER_WORKER_MAX, WorkerConnections
from procguard.wire.guard_messages import JOB
from procguard.wire.messages import Heartbeat, HelloWanted, Incarnation, Phase, Rejected, Settings, Welcome
from tests.client.fakes import hello

SETTINGS = Settings(1.0, 10.0, 10.0, 10.0, 0.0)


def token(number: int) -> bytes:
    return b"%016d" % number


def said(worker_id: str, number: int = 1, job_id: str = JOB):
    return hello(worker_id, token=token(number), job_id=job_id)


def beat(number: int = 1) -> Heartbeat:
    return Heartbeat(token(number), Incarnation(9, 1), False, False, Phase.COMPUTE, 1, 0)


def connections(*worker_ids: str) -> WorkerConnections:
    made = WorkerConnections(9, 2, SETTINGS)
    for worker_id in worker_ids:
        made.register(worker_id)
    return made


def test_a_worker_connects_and_sends_heartbeats() -> None:
    made = connections("a")
    assert made.hello(b"p", said("a")) == Welcome(9, Incarnation(9, 1), 2, 0, SETTINGS)
    assert made.heartbeat(b"p", beat()) == "a"
    assert (made.connected(), made.peer_of("a")) == (["a"], b"p")


def test_a_repeated_hello_keeps_the_incarnation_and_updates_the_connection() -> None:
    made = connections("a")
    first = made.hello(b"p", said("a"))
    assert made.hello(b"q", said("a")) == first
    assert made.peer_of("a") == b"q"


def test_a_heartbeat_on_a_new_connection_reroutes_commands() -> None:
    made = connections("a")
    made.hello(b"p", said("a"))
    assert made.heartbeat(b"q", beat()) == "a"
    assert made.peer_of("a") == b"q"


def test_unknown_peers_are_asked_for_a_hello_or_rejected() -> None:
    made = connections("a")
    assert made.heartbeat(b"p", beat()) == HelloWanted(9)
    stranger = made.hello(b"p", said("b"))
    assert isinstance(stranger, Rejected)
    assert "no worker 'b'" in stranger.text
    trainer = made.hello(b"p", said("a", job_id="train"))
    assert isinstance(trainer, Rejected)
    assert "PROCGUARD_LIGHTHOUSE" in trainer.text
    assert made.connected() == []


def test_a_reregistered_worker_must_send_a_new_hello() -> None:
    made = connections("a")
    made.hello(b"p", said("a"))
    made.register("a")
    assert made.peer_of("a") is None
    assert made.heartbeat(b"p", beat()) == HelloWanted(9)
    made.unregister("a")
    assert not made.is_registered("a")
    made.unregister("a")


def test_all_processes_of_a_worker_send_heartbeats_and_the_latest_gets_commands() -> None:
    made = connections("a")
    made.hello(b"p", said("a", 1))
    made.hello(b"q", said("a", 2))
    assert made.heartbeat(b"p", beat(1)) == made.heartbeat(b"q", beat(2)) == "a"
    assert made.peer_of("a") == b"q"
    made.hello(b"p", said("a", 1))
    assert made.peer_of("a") == b"p"


def test_a_process_belongs_only_to_the_worker_of_its_latest_hello() -> None:
    made = connections("a", "b")
    made.hello(b"p", said("a"))
    made.hello(b"p", said("b"))
    assert made.heartbeat(b"p", beat()) == "b"
    assert (made.connected(), made.peer_of("a")) == (["b"], None)
    made.unregister("a")
    assert made.heartbeat(b"p", beat()) == "b"


def test_the_oldest_process_is_dropped_above_the_limit() -> None:
    made = connections("a")
    for number in range(PROCESSES_PER_WORKER_MAX + 1):
        made.hello(b"p", said("a", number))
    assert made.heartbeat(b"p", beat(0)) == HelloWanted(9)
    assert made.heartbeat(b"p", beat(1)) == "a"
