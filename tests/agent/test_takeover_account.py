"""The last lines and the report stay true after the node of the lighthouse and the record is gone."""

from __future__ import annotations

import json
import re
import signal

import pytest
from click.testing import CliRunner

from procguard.cli.status_and_kill import status
from procguard.cli.stored_report import stored_report
from tests.agent.test_console import REPLICA, STEPS, Console
from tests.harness.ports import master_port
from tests.harness.process import send_to_all
from tests.harness.waiting import DEADLINE_S, until
from tests.web import watched

pytestmark = pytest.mark.release

FINAL_SAVE = """\
open(f"saving-{os.getpid()}", "w").close()
while not os.path.exists("saved"):
    time.sleep(0.02)
"""
TRAINS_ONCE = """\
import os, time
from procguard.client import report_step

for step in range(1, 0 if os.path.exists("saved") else 139):
    report_step(step)
    time.sleep(0.02)
"""
AWAITS_REPORT = """\
from procguard.client.progress import _reporter

while _reporter(os.getpid())._unsent_step is not None:
    time.sleep(0.02)
"""
"""Waits until the background thread has sent a step that the rate limit held back."""
FREEZES_BEFORE_REPORT = """\
import signal

if not os.path.exists("saved"):
    open(f"saving-{os.getpid()}", "w").close()
    report_step(139)
    report_step(140)
    os.kill(os.getpid(), signal.SIGSTOP)
"""
MODES = pytest.mark.parametrize("has_replicas", [False, True], ids=["one_world", "replicas"])


def start_nodes(job, script, has_replicas, *more):
    """Return the lighthouse's node, its peer, and a function that starts a further node."""
    options = [
        "--nnodes=2",
        "--checkpoint-dir=out",
        "--local-addr=127.0.0.1",
        *["--replicas=2"] * has_replicas,
    ]
    options.append(f"--master-port={master_port()}")

    def start():
        return Console(job, job.launch(script, *options, *more))

    host = start()
    until(lambda: list(job.directory.glob("out/.procguard-lease/*.json")), "the first node has the lease")
    return host, start(), start


def figures(*nodes):
    """Return the step and the failures on which these nodes and the report agree."""
    outputs = [each.launcher.finish() for each in nodes]
    print(*outputs)
    (last,) = {each.splitlines()[-1] for each in outputs}
    report = json.loads(stored_report(str(nodes[0].directory / "out"), as_json=True, as_html=False))
    step, failures = report["step"], report["failures"]
    assert re.search(rf"Finished at step {step} in .*\. {failures or 'No'} failure", last)
    return step, failures


@MODES
@pytest.mark.parametrize(("number", "failures"), [(signal.SIGKILL, 1), (signal.SIGUSR2, 0)])
def test_a_sigterm_after_a_takeover_is_no_failure(job, has_replicas, number, failures):
    script = (
        REPLICA.replace("weights, 1)", "weights, 1, stop_signals=['SIGTERM'])") if has_replicas else STEPS
    )
    host, peer, start = start_nodes(job, script, has_replicas)
    restarted = 1 if has_replicas else 2
    host.wait_until_ready(2).launcher.send_signal(number)
    third = start().wait_until_ready(2 + restarted)
    peer.launcher.terminate()
    fourth = start().wait_until_ready(2 + 2 * restarted)
    fourth.finish()
    assert figures(third, fourth)[1] == failures


@MODES
def test_the_final_step_survives_the_loss_of_the_lighthouse_during_the_final_save(job, has_replicas):
    replica = REPLICA.replace("manager.shutdown()\n", f"{FINAL_SAVE}manager.shutdown()\n")
    job.write("finish", "138")
    script = replica if has_replicas else TRAINS_ONCE + AWAITS_REPORT + FINAL_SAVE
    host, peer, start = start_nodes(job, script, has_replicas)
    until(lambda: len(list(job.directory.glob("saving-*"))) == 2, "both nodes save")
    send_to_all(host.launcher.family(), signal.SIGKILL)
    job.write("saved", "")
    assert figures(peer, *([] if has_replicas else [start()])) == (138, 1)


@pytest.mark.xfail(strict=True, reason="a worker that is killed within 0.1 s of a step has not reported it")
def test_the_final_step_survives_a_loss_of_the_lighthouse_that_follows_it_immediately(job):
    host, peer, start = start_nodes(job, TRAINS_ONCE + FREEZES_BEFORE_REPORT, False)
    until(lambda: len(list(job.directory.glob("saving-*"))) == 2, "both nodes save")
    send_to_all(host.launcher.family(), signal.SIGKILL)
    job.write("saved", "")
    assert figures(peer, start()) == (140, 1)


def status_of(job):
    return CliRunner().invoke(status, [f"--checkpoint-dir={job.directory / 'out'}"]).stdout


@pytest.fixture
def webhook():
    """Yield the option for an endpoint, and the posts that it has received."""
    with watched.webhook() as server:
        yield f"--webhook-url={server.url}", server.posts


@pytest.mark.parametrize("has_waited", [False, True])
def test_the_loss_counts_if_only_a_spare_survives(job, webhook, has_waited):
    option, posts = webhook
    host, peer, start = start_nodes(job, STEPS, False, option)
    host.wait_until_ready(2)
    (spare := start()).read_until("this node is a spare")
    send_to_all([*host.launcher.family(), *peer.launcher.family()], signal.SIGKILL)
    if has_waited:
        spare.read_until("lost all nodes that were training")
        until(lambda: posts, "the spare posts the loss")
        assert re.search("is recovering.*1 failure", status_of(job), re.DOTALL)
    (fourth := start()).wait_until_ready(4).finish()
    assert figures(spare, fourth)[1] == 1
    assert [(each["event"], each["failures"]) for each in posts] == [
        ("replica_failed", 1),
        ("job_finished", 1),
    ]
    assert re.search(r"failure on .*, [1-9]\d+ steps lost", status_of(job))


def test_a_launch_that_fails_in_the_rendezvous_has_its_own_outcome_and_cause(job, webhook):
    option, posts = webhook
    job.launch(TRAINS_ONCE, "--checkpoint-dir=out", "--standalone").finish()
    options = "--nnodes=3", "--checkpoint-dir=out", "--local-addr=127.0.0.1", "--rdzv-conf=join_timeout=6"
    # With the finished launch's script and arguments, these nodes would be its late spares.
    for launcher in [job.launch(TRAINS_ONCE, *options, option, arguments=["--epochs=2"]) for _ in range(2)]:
        assert "timed out" in launcher.communicate(DEADLINE_S)[1]
    assert re.search("train.py failed.*too few nodes", status_of(job), re.DOTALL)
    assert [(each["event"], "too few nodes" in each["text"]) for each in posts] == [("job_failed", True)]
