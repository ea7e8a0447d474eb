"""``--http-port`` and ``--webhook-url`` of ``procguard-run``, with real jobs in every mode."""

from __future__ import annotations

import shutil
import signal
import socket
import subprocess
import sys
from urllib.error import HTTPError

import pytest

from tests.compatibility.release import unpack
from tests.harness.ports import master_port, reserve_ports
from tests.lighthouse.running import PATIENT
from tests.web import browser as browsers
from tests.web.watched import LAST_STEP, REPLICA, WORLD, get, metric, webhook


@pytest.fixture
def hook():
    with webhook() as server:
        yield server


def variables(port, hook):
    return {"PROCGUARD_LIGHTHOUSE_HTTP_PORT": port, "PROCGUARD_LIGHTHOUSE_WEBHOOK_URL": hook.url}


def start_lighthouse(job, **environment):
    command = sys.executable, "-m", "procguard.lighthouse.cli", "--port=0", *PATIENT
    return job.spawn(*command, stop_signal=signal.SIGTERM, **environment).expect(r"on ([\d.]+:\d+)")[1]


def wait_for_steps(job, port):
    step = job.until(lambda: metric(port, "step"), "the first step")
    job.until(lambda: metric(port, "step") > step + 10, "further steps")


def kill_worker(job, port):
    wait_for_steps(job, port)
    job.write("kill")
    job.until(lambda: metric(port, "failures_total") == 1, "the failure's count")
    wait_for_steps(job, port)


def finish(job, *nodes):
    job.write("finish")
    assert job.wait(nodes) == [0] * len(nodes), job.logs()
    assert "Traceback" not in job.logs()
    assert not [each for each in job.directory.rglob("*") if each.is_file() and b"T0P-" in each.read_bytes()]


@pytest.mark.integration
def test_browser_metrics_and_webhook_follow_one_node_through_a_kill(job, hook, browser):
    port, host = reserve_ports(), socket.gethostname()
    options = "--nproc-per-node=3", "--max-restarts=1", "--checkpoint-dir=<b>run", "--log-dir=logs"
    node = job.launch(WORLD, *options, f"--http-port={port}", f"--webhook-url={hook.url}")
    job.until(lambda: metric(port, "step"), "the first step")
    with browsers.page(browser) as page:
        page.goto(f"http://127.0.0.1:{port}")
        page.get_by_role("heading", name="<b>run is running at step").wait_for()
        kill_worker(job, port)
        page.locator(".timeline").get_by_text("no steps lost").click()
        assert f"rank 1 ({host}) was killed by SIGKILL" in page.inner_text(".panel")
        text = page.inner_text("body").lower()
        assert not [word for word in ("replica", "quorum", "lighthouse") if word in text]
        assert not page.problems
    assert metric(port, "host_failures_total", host=host) == metric(port, "health", state="training") == 1
    if shutil.which("promtool"):
        subprocess.run(["promtool", "check", "metrics"], input=get(port), text=True, check=True)
    with pytest.raises(HTTPError, match="401") as rejected:
        get(port, Via="1.1 proxy")
    rejected.value.close()
    finish(job, node)
    assert hook.events() == ["replica_failed", "job_finished"]
    assert (hook.posts[0]["hosts"], hook.posts[1]["step"]) == ([host], LAST_STEP)


@pytest.mark.parametrize(
    ("replicas", "is_inherited"),
    [
        pytest.param(False, True, marks=pytest.mark.slow),
        pytest.param(False, False, marks=pytest.mark.release),
        pytest.param(True, True, marks=pytest.mark.release),
    ],
)
def test_a_separate_lighthouse_counts_and_posts_a_failure_once(job, hook, replicas, is_inherited):
    settings = variables(port := reserve_ports(), hook)
    options = ["--nnodes=2", "--rdzv-id=job", f"--rdzv-endpoint={start_lighthouse(job, **settings)}"]
    options.append("--replicas=2" if replicas else "--max-restarts=1")
    job.variables |= settings if is_inherited else {}
    nodes = [job.launch(REPLICA if replicas else WORLD, *options, f"--node-rank={rank}") for rank in range(2)]
    kill_worker(job, port)
    finish(job, *nodes)
    job.until(lambda: "job_finished" in hook.events() and metric(port, "outcome", outcome="finished"))
    assert hook.events() == ["replica_failed", "job_finished"]
    assert metric(port, "failures_total") == 1
    assert "no dashboard" not in job.logs()


@pytest.mark.release
def test_an_older_lighthouse_keeps_its_port_and_its_webhook(job, hook, tmp_path_factory):
    job.variables |= variables(port := reserve_ports(), hook)
    address = start_lighthouse(job, PYTHONPATH=unpack("13b36b59", tmp_path_factory.mktemp("release")))
    node = job.launch(REPLICA, "--replicas=2", PROCGUARD_LIGHTHOUSE=address)
    kill_worker(job, port)
    finish(job, node)
    assert hook.events() == ["replica_failed"]
    assert "no dashboard" not in job.logs()
    assert "invalid frame" not in job.logs()


@pytest.mark.release
def test_replicas_without_a_directory_follow_the_environment_variables(job, hook):
    node = job.launch(REPLICA, "--replicas=2", **variables(port := reserve_ports(), hook))
    kill_worker(job, port)
    node.expect("No steps were lost")
    assert 'procguard_job_lost_steps_total{job_id="default"} 0.0' in get(port)
    assert "procguard_lighthouse_up 1.0" in get(port)
    finish(job, node)
    assert hook.events() == ["replica_failed", "job_finished"]


@pytest.mark.release
@pytest.mark.parametrize("replicas", [False, True])
def test_a_takeover_repeats_no_post_and_moves_the_dashboard(job, hook, replicas):
    port, script = reserve_ports(), REPLICA if replicas else WORLD
    job.variables |= variables(port, hook)
    options = ["--nnodes=2", "--checkpoint-dir=run"]
    options.append("--replicas=2" if replicas else "--max-restarts=3")
    first = job.launch(script, *options)
    first.expect("Still waiting")
    second = job.launch(script, *options)
    kill_worker(job, port)
    job.until(hook.events, "the first post")
    wait_for_steps(job, port)
    job.kill([first])
    job.until(lambda: len(hook.events()) == 2, "the post for the lost node, before it is replaced")
    third = job.launch(script, *options)
    wait_for_steps(job, port)
    assert metric(port, "failures_total") == 2
    finish(job, second, third)
    assert hook.events() == ["replica_failed"] * 2 + ["job_finished"]


@pytest.mark.release
@pytest.mark.parametrize("ending", ["job_stopped", "job_failed"])
def test_three_nodes_without_a_directory_post_one_end(job, hook, ending):
    options = ["--nnodes=3", f"--master-port={master_port()}", "--rdzv-conf=connect_timeout=15"]
    options += ["--max-restarts=1", f"--webhook-url={hook.url}"]
    nodes = [job.launch(WORLD, *options, f"--node-rank={rank}") for rank in range(3)]
    job.until((job.directory / "step-30").exists)
    if ending == "job_stopped":
        for node in nodes:
            node.send_signal(signal.SIGTERM)
    else:
        job.kill(nodes[:1])
        job.write("kill")
        nodes[1].wait()
        job.write("finish")
    job.wait(nodes)
    assert [each for each in hook.events() if each.startswith("job_")] == [ending], job.logs()


@pytest.mark.release
def test_a_job_recovers_and_exits_while_its_webhook_and_a_client_hang(job, hook):
    hook.hangs = True
    node = job.launch(
        WORLD, "--nproc-per-node=3", "--max-restarts=1", **variables(port := reserve_ports(), hook)
    )
    wait_for_steps(job, port)
    with socket.create_connection(("127.0.0.1", port)) as client:
        client.sendall(b"GET /metr")
        kill_worker(job, port)
        finish(job, node)
    assert "did not accept the last events" in job.logs()


@pytest.mark.release
def test_a_used_port_is_an_error_for_the_option_and_a_warning_for_the_variable(job):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert job.launch(WORLD, f"--http-port={port}").wait() == 2
        assert f"--http-port = {port} is in use" in job.logs()
        node = job.launch(WORLD, PROCGUARD_LIGHTHOUSE_HTTP_PORT=port)
        node.expect(f"PROCGUARD_LIGHTHOUSE_HTTP_PORT = {port} is in use")
        finish(job, node)
