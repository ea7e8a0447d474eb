"""``procguard status`` for a lighthouse, and the help and dispatch of the ``procguard`` command.

The lighthouse is the server that tracks each job's replicas and forms quorums. A wait reason explains why a
quorum has not formed yet. A suspect replica may have failed, but has not been marked as failed yet.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from procguard.cli.lighthouse_status import as_json, as_text
from procguard.env import Address
from procguard.main import SUBCOMMANDS, main
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Divergence,
    Hello,
    Incarnation,
    Notice,
    Phase,
    Process,
    QuorumId,
    QuorumWaiting,
    Reason,
    Settings,
)
from procguard.wire.rendezvous_messages import (
    Exclusion,
    RoundId,
    RoundReason,
    RoundWaiting,
    RunEnd,
    RunStatus,
)
from procguard.wire.snapshot_messages import (
    Counter,
    DivergenceView,
    JobView,
    MemberState,
    MemberView,
    NoticeView,
    QuorumView,
    RankView,
    RunView,
    Snapshot,
)
from tests.harness.ports import reserve_ports
from tests.harness.waiting import DEADLINE_S
from tests.lighthouse.running import Lighthouse, Running

SETTINGS = Settings(0.1, 1.0, 5.0, 0.3, 60.0)
KILLED = Cause(CauseKind.PROCESS_EXIT, signal=9)
MEMBERS = (
    MemberView("a", MemberState.ALIVE, 95.0, 1234, Incarnation(7, 1), 1,
               (RankView(0, False, 0.053, 1234, Phase.COMPUTE, Process("node1", "boot", 4242, 99)),),
               False, None),
    MemberView("b", MemberState.FAILED, 12.34, 1230, Incarnation(7, 2), 1,
               (RankView(0, False, 12.4, 1230, Phase.COLLECTIVE, Process("node2", "boot", 5, 99)),),
               False, KILLED),
    MemberView("long-name", MemberState.SUSPECT, 0.2, 0, Incarnation(6, 3), 1, (), False, None),
)  # fmt: skip
JOB = JobView(
    "train",
    2,
    1,
    MEMBERS,
    QuorumView(QuorumId(7, 3), 3700.0, ("a", "b")),
    QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ("long-name",)),
    (NoticeView(12.34, Notice("b", Incarnation(7, 2), KILLED, 1230)),),
    DivergenceView(61.0, Divergence(1200, ("b",), ("a", "long-name"), ())),
)
SNAPSHOT = Snapshot(7, 200_000.0, SETTINGS, (JOB,), (Counter("invalid frames", 3),))
ADDRESS = Address("localhost", 29510)


def procguard(*arguments: str, **environ: str) -> Result:
    return CliRunner().invoke(main, arguments, env=environ)


def join_replica(lighthouse: Lighthouse, name: str) -> None:
    process = Process("node1", "boot", 4242, 99)
    token = name.encode().ljust(16, b".")
    lighthouse.answer(Hello("train", name, token, process, 0, 1, "", None, b"", "", 0, 0, 0.0))


# --- output


def test_a_job_without_members_is_shown_as_having_no_replicas() -> None:
    over = SNAPSHOT._replace(jobs=(JOB._replace(members=()),))
    assert "Job train: no replicas remain" in as_text(over, ADDRESS)


def test_text_output_shows_the_replicas_the_quorum_and_recent_failure_notifications() -> None:
    assert as_text(SNAPSHOT, ADDRESS).splitlines() == [
        "Lighthouse localhost:29510: up for 2 d 7 h, epoch 7, heartbeat every 100 ms, timeout 1.0 s",
        "",
        "Job train: 1 of 3 replicas alive, a quorum needs 2",
        "  Quorum 7.3, 1 h 1 min old: a, b",
        "  Waiting: too few replicas are ready, 1 of 2; missing: replica long-name",
        "  Diverged 1 min 1 s ago: the state of b differs from that of a and long-name after step 1200",
        "",
        "  REPLICA    STATE           FOR  HEARTBEAT  STEP  PHASE       INCARNATION  PROCESS",
        "  a          alive    1 min 35 s      53 ms  1234  compute     7.1          node1:4242",
        "  b          failed       12.3 s     12.4 s  1230  collective  7.2          node2:5",
        "  long-name  suspect      200 ms     200 ms     0              6.3          not reconnected",
        "",
        "  Recent notifications",
        "  12.3 s ago  b  7.2  step 1230  killed by SIGKILL",
        "",
        "Since startup",
        "        3 invalid frames",
    ]


def test_a_replica_with_several_ranks_is_shown_with_one_row_per_rank() -> None:
    process = Process("node1", "boot", 10, 99)
    ranks = (
        RankView(0, False, 0.02, 8, Phase.COLLECTIVE, process),
        RankView(2, True, 0.35, 7, Phase.COMPUTE, process._replace(pid=12)),
    )
    group = MemberView("g", MemberState.SUSPECT, 0.1, 8, Incarnation(7, 1), 3, ranks, False, None)
    text = as_text(SNAPSHOT._replace(jobs=(JOB._replace(members=(group,)),)), ADDRESS)
    assert text.splitlines()[8:11] == [
        "  g         suspect  100 ms     350 ms     8              7.1          2 of 3 ranks",
        "    rank 0                       20 ms     8  collective               node1:10",
        "    rank 2  suspect             350 ms     7  compute                  node1:12",
    ]


def test_a_quorum_that_replicas_reuse_across_steps_is_labeled_as_cached() -> None:
    assert JOB.quorum is not None
    job = JOB._replace(quorum=JOB.quorum._replace(stands=True))
    assert "  Quorum 7.3, 1 h 1 min old, cached: a, b" in as_text(SNAPSHOT._replace(jobs=(job,)), ADDRESS)


@pytest.mark.parametrize("reason", Reason)
def test_each_wait_reason_is_shown_with_a_description(reason: Reason) -> None:
    job = JOB._replace(waiting=QuorumWaiting(reason, 0, 2, ()))
    (line,) = [
        each for each in as_text(SNAPSHOT._replace(jobs=(job,)), ADDRESS).splitlines() if "Waiting" in each
    ]
    assert len(line) > len("  Waiting: , 0 of 2") + 10


def test_status_shows_how_to_connect_trainers_if_the_lighthouse_has_no_jobs() -> None:
    text = as_text(SNAPSHOT._replace(jobs=(), counters=()), ADDRESS)
    assert text.splitlines()[2:] == [
        "No replicas. In each trainer: export PROCGUARD_LIGHTHOUSE=localhost:29510"
    ]


def test_status_reports_that_the_requested_job_does_not_exist() -> None:
    text = as_text(SNAPSHOT._replace(jobs=(), counters=()), ADDRESS, "other")
    assert text.splitlines()[2:] == ["No job 'other' here; run `procguard status` without --job to list jobs"]


def test_the_status_of_a_large_job_is_truncated_to_the_terminal_with_failed_replicas_first() -> None:
    names = [f"r{n:03}" for n in range(200)]
    members = tuple(MEMBERS[n == 150]._replace(replica_id=name) for n, name in enumerate(names))
    assert JOB.quorum is not None
    job = JOB._replace(members=members, quorum=JOB.quorum._replace(replica_ids=tuple(names)))
    for jobs in ((job,), (job, job), (job,) * 30):
        lines = as_text(SNAPSHOT._replace(jobs=jobs), ADDRESS, size=os.terminal_size((80, 24))).splitlines()
        assert len(lines) == 23
        assert max(map(len, lines)) == 80
        assert lines[2] == "Job train: 199 of 200 replicas alive, a quorum needs 2"
        assert [line.split()[0] for line in lines[3:5]] == ["Quorum", "Waiting:"]
    lines = as_text(SNAPSHOT._replace(jobs=(job,)), ADDRESS, size=os.terminal_size((80, 24))).splitlines()
    assert [line.split()[0] for line in lines[7:11]] == ["REPLICA", "r150", "r000", "r001"]
    assert lines[-1] == "  ... and 189 more lines"
    large = os.terminal_size((200, 24))
    assert as_text(SNAPSHOT, ADDRESS, size=large) == as_text(SNAPSHOT, ADDRESS)


def test_truncated_output_lists_suspect_replicas_first_and_names_all_that_the_quorum_waits_for() -> None:
    states = [MemberState.LEFT, MemberState.ALIVE, MemberState.FAILED, MemberState.SUSPECT] * 20
    members = tuple([MEMBERS[0]._replace(replica_id=state.name, state=state) for state in states])
    missing = tuple([f"trainer-{n:03}" for n in range(8)])
    waiting = QuorumWaiting(Reason.MEMBERS_MISSING, 72, 80, missing)
    job = JOB._replace(members=members, waiting=waiting, divergence=None)
    text = as_text(SNAPSHOT._replace(jobs=(job,)), ADDRESS, size=os.terminal_size((80, 60)))
    assert all(name in text for name in missing)
    rows = [line.split()[0] for line in text.splitlines() if line.split()[:1] and line.split()[0].isupper()]
    assert rows[1:41] == ["SUSPECT"] * 20 + ["FAILED"] * 20


def test_control_characters_in_names_are_escaped() -> None:
    member = MEMBERS[0]._replace(replica_id="\x1b[31mred\n")
    text = as_text(SNAPSHOT._replace(jobs=(JOB._replace(members=(member,)),)), ADDRESS)
    assert r"\x1b[31mred\n " in text
    assert "\x1b" not in text


@pytest.mark.parametrize("reason", Reason)
def test_wait_reasons_are_never_shown_as_raw_enum_names(reason: Reason) -> None:
    job = JOB._replace(waiting=QuorumWaiting(reason, 0, 1, ()), quorum=None)
    text = as_text(SNAPSHOT._replace(jobs=(job,)), ADDRESS)
    assert "  No quorum yet\n  Waiting: " in text
    assert reason.name not in text


def test_json_output_encodes_records_as_objects_and_enums_as_lowercase_names() -> None:
    snapshot = json.loads(json.dumps(as_json(SNAPSHOT)))
    assert snapshot["epoch"] == 7
    assert snapshot["settings"]["heartbeat_interval_s"] == 0.1
    assert snapshot["counters"] == {"invalid frames": 3}
    (job,) = snapshot["jobs"]
    assert job["quorum"] == {"quorum_id": "7.3", "age_s": 3700.0, "replica_ids": ["a", "b"], "stands": False}
    assert job["waiting"] == {"reason": "too_few_replicas", "have": 1, "need": 2, "missing": ["long-name"]}
    cause = {"kind": "process_exit", "exit_code": None, "signal": 9, "core_dumped": False, "text": ""}
    cause["words"] = "killed by SIGKILL"
    assert job["members"][1] == {
        "replica_id": "b",
        "state": "failed",
        "in_state_s": 12.34,
        "step": 1230,
        "incarnation": "7.2",
        "group_world_size": 1,
        "ranks": [
            {
                "group_rank": 0,
                "suspect": False,
                "beat_age_s": 12.4,
                "step": 1230,
                "phase": "collective",
                "process": {
                    "host": "node2",
                    "boot_id": "boot",
                    "pid": 5,
                    "start_time": 99,
                    "pid_namespace": 0,
                },
            }
        ],
        "waiting": False,
        "cause": cause,
        "stop_reason": "",
        "compute_s": None,
        "straggler": None,
        "quarantine": None,
    }
    assert job["notices"][0]["notice"]["cause"] == cause


# --- choosing the lighthouse


def test_status_reads_the_lighthouse_address_from_the_environment_variable() -> None:
    with Lighthouse("--port=0").listening() as lighthouse:
        join_replica(lighthouse, "a")
        shown = procguard("status", PROCGUARD_LIGHTHOUSE=f"http://127.0.0.1:{lighthouse.port}")
        assert (shown.exit_code, shown.stderr) == (0, "")
        assert f"Lighthouse 127.0.0.1:{lighthouse.port}: " in shown.stdout
        assert "Job train: 1 of 1 replicas alive" in shown.stdout
        assert "node1:4242" in shown.stdout


def test_the_lighthouse_flag_overrides_the_environment_variable() -> None:
    with Lighthouse("--port=0").listening() as lighthouse:
        join_replica(lighthouse, "a")
        flags = ("status", "--json", f"--lighthouse=localhost:{lighthouse.port}")
        shown = procguard(*flags, PROCGUARD_LIGHTHOUSE="not an address")
        assert json.loads(shown.stdout)["jobs"][0]["members"][0]["replica_id"] == "a"
        assert json.loads(procguard(*flags, "--job=another").stdout)["jobs"] == []


def test_status_reaches_an_ipv6_only_lighthouse_by_host_name() -> None:
    if not socket.has_ipv6:
        pytest.skip("no IPv6 here")
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        socket.getaddrinfo("localhost", 0, socket.AF_INET6)
    except OSError:
        pytest.skip("localhost has no IPv6 address")
    with Lighthouse("--port=0", "--bind=::1").listening() as lighthouse:
        shown = procguard("status", f"--lighthouse=localhost:{lighthouse.port}", f"--timeout={DEADLINE_S}")
        assert shown.exit_code == 0


def test_the_error_for_an_unreachable_lighthouse_names_the_address_and_the_flag_to_change_it() -> None:
    port = reserve_ports()
    shown = procguard("status", "--timeout=0.05", PROCGUARD_LIGHTHOUSE=f"localhost:{port}")
    assert shown.exit_code == 1
    assert shown.stderr.startswith(
        f"Error: No lighthouse responded at localhost:{port} (from PROCGUARD_LIGHTHOUSE)"
    )
    assert "within 0.05 s" in shown.stderr
    assert "--lighthouse" in shown.stderr


def test_status_exits_with_1_if_the_server_at_the_address_is_not_a_lighthouse() -> None:
    with socket.create_server(("127.0.0.1", 0)) as unrelated:
        port = unrelated.getsockname()[1]
        shown = procguard("status", "--timeout=0.05", f"--lighthouse=127.0.0.1:{port}")
    assert shown.exit_code == 1
    assert "(from --lighthouse)" in shown.stderr


@pytest.mark.parametrize(
    ("arguments", "environ", "expected"),
    [
        (["--lighthouse=29510"], {}, "--lighthouse: '29510' is not an address"),
        ([], {"PROCGUARD_LIGHTHOUSE": "a b"}, "PROCGUARD_LIGHTHOUSE: 'a b' is not an address"),
        (["--timeout=soon"], {}, "--timeout: 'soon' is not a valid duration"),
        (["--job=" + "j" * 256], {}, "--job: 'jjj"),
    ],
)
def test_an_invalid_option_value_exits_with_2(
    arguments: list[str], environ: dict[str, str], expected: str
) -> None:
    shown = procguard("status", *arguments, **environ)
    assert shown.exit_code == 2
    assert expected in shown.stderr
    assert shown.stdout == ""


# --- watching


@pytest.mark.slow
def test_watch_reconnects_after_a_lighthouse_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    port = reserve_ports()
    flags = ("--json", "--watch", "--timeout=0.3", f"--lighthouse=127.0.0.1:{port}")
    with Running("procguard.main", "status", *flags) as watch:
        for _ in range(2):
            with Lighthouse(f"--port={port}").listening() as lighthouse:
                while json.loads(watch.stdout.readline())["epoch"] != lighthouse.epoch:
                    pass
                lighthouse.stop(signal.SIGKILL)
            assert watch.error_line("No lighthouse responded").endswith("; retrying")
        assert watch.stop(signal.SIGINT) == 0
        assert "Traceback" not in watch.rest_of_errors()


# --- the top-level command


def test_help_names_each_subcommand() -> None:
    shown = procguard("--help")
    assert shown.exit_code == 0
    assert all(
        f"  {name} " in shown.output and door.summary in shown.output for name, door in SUBCOMMANDS.items()
    )


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_each_subcommand_loads_and_shows_its_help(name: str) -> None:
    shown = procguard(name, "--help")
    assert shown.exit_code == 0
    assert f" {name} [OPTIONS]" in shown.output


def test_an_unknown_subcommand_is_a_usage_error() -> None:
    shown = procguard("statsu")
    assert shown.exit_code == 2
    assert "No such command 'statsu'" in shown.stderr


@pytest.mark.parametrize("arguments", [["--help"], ["status", "--help"]])
def test_showing_help_does_not_import_numpy_sklearn_or_rich(arguments: list[str]) -> None:
    program = (
        "import sys; from procguard.main import main; main(sys.argv[1:], standalone_mode=False);"
        "print(sorted({'numpy', 'sklearn', 'rich'} & set(sys.modules)))"
    )
    command = [sys.executable, "-c", program, *arguments]
    shown = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert shown.stdout.splitlines()[-1] == "[]"


def test_an_elastic_job_is_shown_with_its_rendezvous_round_and_restarts_instead_of_a_quorum() -> None:
    waiting = RoundWaiting(RoundReason.GOES_ON, 1, 0, ())
    status = RunStatus(7, 0, RoundId(7, 3), "b is gone: left", 2, RunEnd.OPEN, "", waiting)
    job = JOB._replace(job_id="rdzv/job", quorum=None, run=RunView(status, ("b", "a")))
    text = as_text(SNAPSHOT._replace(jobs=(job,)), ADDRESS)
    assert (
        "Job rdzv/job: 1 of 3 nodes alive\n  Round 3: b, a\n  Canceled: b is gone: left\n  Restarts: 2\n"
        in text
    )
    assert "  Waiting as spares: 1 node\n" in text
    assert "uorum" not in text


@pytest.mark.parametrize(
    ("waiting_count", "excluded", "spares"),
    [(1, "a", []), (3, "a", ["2 nodes"]), (1, "b", ["1 node"])],
    ids=["only the excluded node waits", "spares wait too", "the excluded node has failed"],
)
def test_an_excluded_node_does_not_count_as_a_spare(waiting_count, excluded, spares) -> None:
    waiting = RoundWaiting(RoundReason.GOES_ON, have=waiting_count, need=0, missing=())
    exclusions = (Exclusion(excluded, "it was drained"),)
    status = RunStatus(7, 0, RoundId(7, 3), "", 0, RunEnd.OPEN, "", waiting)._replace(excluded=exclusions)
    job = JOB._replace(job_id="rdzv/job", quorum=None, run=RunView(status, ("long-name",)))
    lines = as_text(SNAPSHOT._replace(jobs=(job,)), ADDRESS).splitlines()
    assert f"  Excluded: {excluded}, because it was drained" in lines
    assert [line for line in lines if "Waiting" in line] == [f"  Waiting as spares: {n}" for n in spares]


def test_the_nodes_of_a_rendezvous_are_shown_without_steps_or_phases() -> None:
    waiting = RoundWaiting(RoundReason.TOO_FEW_NODES, 1, 2, ())
    status = RunStatus(7, 0, RoundId(7, 3), "", 0, RunEnd.OPEN, "", waiting)
    job = JOB._replace(job_id="rdzv/job", quorum=None, run=RunView(status, ("b", "a")))
    text = as_text(SNAPSHOT._replace(jobs=(job,)), ADDRESS)
    assert ["NODE", "STATE", "FOR", "HEARTBEAT", "INCARNATION", "PROCESS"] in map(
        str.split, text.splitlines()
    )
    phases = {rank.phase.name.lower() for member in job.members for rank in member.ranks}
    assert job.notices and phases and not {"step", *phases} & set(text.split())
    assert "  Waiting for a round: 1 (too few nodes)\n" in text
