"""Authentication keys, tested with real lighthouse and trainer processes.

Trainers authenticate to the lighthouse with member keys. An operator is a user whose key also permits
commands, such as evicting a replica.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner, Result

from procguard.exit_codes import LOST_PEERS
from procguard.main import main
from procguard.transport.zmq.key_files import add_key, revoke_key
from procguard.transport.zmq.keys import MEMBER, KeyIdentity
from procguard.wire.snapshot_messages import MemberState
from tests.keys import Keys
from tests.lighthouse.running import Lighthouse, Running
from tests.trainer_job import Trainer, TrainerJob

pytestmark = pytest.mark.slow

FLAGS = ("--bind=0.0.0.0", "--heartbeat-timeout-ms=2000")


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Keys:
    return Keys(tmp_path_factory.mktemp("locked") / "keys")


@pytest.fixture(scope="module")
def job(keys: Keys, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TrainerJob]:
    directory = tmp_path_factory.mktemp("job")
    with TrainerJob(directory, f"--keys={keys.directory}", *FLAGS) as job:
        job.lighthouse.keys = keys.member()
        yield job


@pytest.fixture
def trainers(job: TrainerJob, keys: Keys) -> list[Trainer]:
    """Return the job's two trainers, after starting any that is not running."""
    return job.ensure_training("a", "b", PROCGUARD_KEYS=str(keys.directory))


def procguard(job: TrainerJob, *arguments: str, **environ: str) -> Result:
    """Run the ``procguard`` command against the job's lighthouse."""
    environ = {"PROCGUARD_LIGHTHOUSE": job.address, **environ}
    return CliRunner().invoke(main, arguments, env=environ)


def test_no_key_secret_appears_in_logs_status_or_process_environments(
    job: TrainerJob, trainers: list[Trainer], keys: Keys
) -> None:
    secrets = keys.secrets()
    assert len(secrets) == 4
    seen = [job.snapshot(), *(trainer.log for trainer in trainers), job.lighthouse.output]
    for pid in job.tagged_pids():
        process = psutil.Process(pid)
        seen += [process.cmdline(), process.environ()]
    assert any("procguard.client.membership.listener" in str(line) for line in seen)
    assert not [secret for secret in secrets if secret in str(seen)]


def test_a_job_with_keys_keeps_training_when_a_trainer_is_killed_and_replaced(
    job: TrainerJob, trainers: list[Trainer], keys: Keys
) -> None:
    survivor, victim = trainers
    victim.inject_signal(signal.SIGKILL)
    assert job.await_notifications(victim, [survivor]) == {"killed by SIGKILL"}
    job.await_training(survivor)
    job.ensure_training("a", "b", PROCGUARD_KEYS=str(keys.path("b")))
    job.check()


@pytest.mark.release
def test_a_job_with_keys_survives_a_lighthouse_restart(
    job: TrainerJob, trainers: list[Trainer], keys: Keys
) -> None:
    incarnations = [trainer.incarnation for trainer in trainers]
    job.kill_lighthouse()
    job.start_lighthouse()
    job.lighthouse.keys = keys.member()
    job.await_registered(*trainers)
    job.await_training(*trainers)
    assert [trainer.incarnation for trainer in trainers] == incarnations
    job.check()


def test_only_an_operator_can_evict_a_replica(job: TrainerJob, trainers: list[Trainer], keys: Keys) -> None:
    survivor, victim = trainers
    key_of_a, key_of_op = str(keys.path("a")), str(keys.directory)
    rejected = procguard(job, "kill", "b", PROCGUARD_KEYS=key_of_a)
    assert rejected.exit_code == 1
    assert "member a" in rejected.stderr and "is not an operator" in rejected.stderr
    keyless = procguard(job, "kill", "b")
    assert keyless.exit_code == 2
    assert "requires an operator key" in keyless.stderr
    unknown = procguard(job, "kill", "zz", PROCGUARD_KEYS=key_of_op)
    assert unknown.exit_code == 2
    assert "no replica zz in any job; known replicas: a (job default), b (job default)" in unknown.stderr
    nowhere = procguard(job, "kill", "b", "--job=other", PROCGUARD_KEYS=key_of_op)
    assert "no replica b in job other; known replicas: none" in nowhere.stderr
    assert not survivor.events_of("notified", incarnation=victim.incarnation)

    victim.faulted_incarnations.append(incarnation := victim.incarnation)
    done = procguard(job, "kill", "b", "--job=default", PROCGUARD_KEYS=key_of_op)
    assert done.exit_code == 0, done.stderr
    assert done.stdout == f"Replica b of job default: incarnation {incarnation} was evicted\n"
    assert job.await_notifications(victim, [survivor]) == {"ended by an operator (op)"}
    job.await_training(survivor, victim)
    assert victim.incarnation != incarnation
    assert victim.process.poll() is None, "its process was not touched"
    shown = json.loads(procguard(job, "status", "--json", PROCGUARD_KEYS=key_of_op).stdout)
    assert shown["counters"]["kills asked for without an operator's key"] == 1
    job.lighthouse.error_line("ended by an operator (op)")
    job.check()


@pytest.mark.release
def test_only_an_operator_can_drain_a_replica_and_its_peer_loses_no_step(
    job: TrainerJob, trainers: list[Trainer], keys: Keys
) -> None:
    """A drained replica finishes its step and exits gracefully, so its peer commits every step."""
    survivor, leaver = trainers
    rejected = procguard(job, "drain", "b", PROCGUARD_KEYS=str(keys.path("a")))
    assert rejected.exit_code == 1
    assert "is not an operator. procguard drain requires an operator key" in rejected.stderr
    lost_before = survivor.events_of("step", committed=False)
    leaver.faulted_incarnations.append(leaver.incarnation)
    done = procguard(job, "drain", "b", "--reason=new disk", PROCGUARD_KEYS=str(keys.directory))
    assert done.exit_code == 0, done.stderr
    assert done.stdout.startswith(
        "Replica b of job default will stop after the next step\nReplica b has left at step "
    )
    assert leaver.exit_code() == 0
    assert job.await_notifications(leaver, [survivor]) == {"left (op: new disk)"}
    job.await_training(survivor)
    assert survivor.events_of("step", committed=False) == lost_before
    job.ensure_training("a", "b", PROCGUARD_KEYS=str(keys.path("b")))
    job.check()


@pytest.mark.release
def test_a_key_added_during_training_admits_a_replica_and_revoking_it_evicts_the_replica(
    job: TrainerJob, trainers: list[Trainer], keys: Keys
) -> None:
    """The other replicas are notified of the eviction and keep training.

    Cleanup kills the evicted replica's monitor process, which would keep retrying with the revoked key.
    """
    path = add_key(keys.directory, KeyIdentity(MEMBER, "c"))
    joiner = job.start("c", PROCGUARD_KEYS=str(path))
    job.await_training(*trainers, joiner)
    job.until(lambda: joiner.is_watched, "the new trainer has a listener")
    joiner.faulted_incarnations.append(joiner.incarnation)
    revoke_key(keys.directory, "c")
    job.await_notifications(joiner, trainers)
    job.await_training(*trainers)
    assert job.members()["c"].state is MemberState.FAILED
    joiner.process.close()
    for pid in joiner.last["listeners"]:
        os.kill(pid, signal.SIGKILL)


@pytest.mark.release
def test_the_status_command_fails_without_a_key_and_suggests_setting_procguard_keys(job: TrainerJob) -> None:
    shown = procguard(job, "status", "--timeout=0.2")
    assert shown.exit_code == 1
    assert "set PROCGUARD_KEYS" in shown.stderr


@pytest.mark.release
@pytest.mark.parametrize("trainer_has_key", [False, True])
def test_a_trainer_cannot_connect_if_only_it_or_only_the_lighthouse_has_keys(
    keys: Keys, tmp_path: Path, trainer_has_key: bool
) -> None:
    """The trainer exits with an error that advises setting or unsetting ``PROCGUARD_KEYS``."""
    flags = [] if trainer_has_key else [f"--keys={keys.directory}"]
    environ = {"PROCGUARD_KEYS": str(keys.directory)} if trainer_has_key else {}
    with Lighthouse("--port=0", f"--state-dir={tmp_path}", *flags).listening() as lighthouse:
        environ |= {
            "PROCGUARD_LIGHTHOUSE": f"127.0.0.1:{lighthouse.port}",
            "PROCGUARD_CONNECT_TIMEOUT_SEC": "0.2",
            "REPLICA_ID": "a",
        }
        with Running("tests.trainer", environ=environ) as trainer:
            assert trainer.wait() == LOST_PEERS
            errors = trainer.rest_of_errors().splitlines()[-1]
        assert errors.startswith(
            "procguard.errors.LighthouseUnreachable: no lighthouse answered at 127.0.0.1:"
        )
        assert ("unset PROCGUARD_KEYS" if trainer_has_key else "set PROCGUARD_KEYS to") in errors
        lighthouse.error_line("PROCGUARD_KEYS")


@pytest.mark.release
def test_a_lighthouse_does_not_start_on_0_0_0_0_without_keys_or_the_insecure_flag(keys: Keys) -> None:
    """It also does not start if its key directory lacks ``lighthouse.key``."""
    with Running("procguard.lighthouse.cli", "--port=0", "--bind=0.0.0.0") as lighthouse:
        assert lighthouse.wait() == 2
        errors = lighthouse.rest_of_errors()
    assert "procguard keys new DIR --members a b c" in errors
    assert "--insecure" in errors
    path = keys.path("a")
    with Running("procguard.lighthouse.cli", "--port=0", f"--keys={path.parent}") as lighthouse:
        assert lighthouse.wait() == 2
        assert "has no lighthouse.key" in lighthouse.rest_of_errors()


@pytest.mark.release
def test_both_ranks_of_a_replica_group_commit_steps_with_a_shared_member_key(
    job: TrainerJob, keys: Keys
) -> None:
    run = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1", "WORLD_SIZE": "2", "PROCGUARD_JOB_ID": "group"}
    ranks = [job.start("b", PROCGUARD_KEYS=str(keys.directory), RANK=str(rank), **run) for rank in range(2)]
    job.until(
        lambda: all(len(rank.events_of("step", committed=True)) > 2 for rank in ranks), "both ranks commit"
    )
    for rank in ranks:
        rank.process.close()
