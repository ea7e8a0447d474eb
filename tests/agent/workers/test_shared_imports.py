"""A spare node preloads what the other nodes import, and forks its first workers from that standby."""

from __future__ import annotations

import json
import os
import time
from contextlib import closing

import pytest

from procguard.agent.workers import shared_imports
from procguard.agent.workers.preload_plan import NodeImports
from procguard.agent.workers.shared_imports import SharedImports
from procguard.lighthouse.lease import LEASE_DIRECTORY, read_lease
from tests.guard.processes import lives
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.harness.waiting import LONG_DEADLINE_S, until

pytestmark = pytest.mark.slow

PACKAGES = {
    "plain": "VALUE = os.environ['CACHE']",
    "ranked": "VALUE = os.environ['RANK'] + '/' + os.environ.get('REPLICA_GROUP_ID', '-')",
    "derived": "VALUE = os.environ['SCRATCH']",
}
SCRIPT = """\
import json, os, time
seat = os.environ["RANK"] + "/" + os.environ.get("REPLICA_GROUP_ID", "-")
os.environ.update(CACHE="constant", SCRATCH=f"scratch of {seat}")
import plain, ranked, derived
modules = plain, ranked, derived
preloaded = [each.__name__ for each in modules if each.PID != os.getpid()]
state = {"seat": seat, "values": [each.VALUE for each in modules], "preloaded": preloaded, "pid": os.getpid()}
node = os.environ["NODE"]
with open(f"{node}.partial", "w") as file:
    json.dump(state, file)
os.rename(f"{node}.partial", f"{node}.json")
print("hello from", node)
while not os.path.exists("finish"):
    time.sleep(0.1)
"""


@pytest.mark.release
@pytest.mark.parametrize("replicas", [True, False], ids=["replicas", "one world"])
def test_a_spares_first_workers_are_warm_and_see_their_own_rank(run, tmp_path, replicas):
    (tmp_path / "site-packages").mkdir()
    for name, text in PACKAGES.items():
        (tmp_path / f"site-packages/{name}.py").write_text(
            f"import os; PID = int(os.readlink('/proc/self'))\n{text}"
        )
    port = reserve_ports()
    mode = ["--replicas=2", f"--master-port={port}"] if replicas else [f"--rdzv-conf=lighthouse_port={port}"]
    options = *mode, "--nnodes=2", "--checkpoint-dir=shared", "--preload=plain,ranked,derived"

    def node(name):
        path = f"{tmp_path}/site-packages:{REPOSITORY}"
        return run(SCRIPT, *options, NODE=name, PYTHONPATH=path, LOGLEVEL="INFO")

    def state(name):
        until((tmp_path / f"{name}.json").exists, f"the worker of node {name}", LONG_DEADLINE_S)
        return json.loads((tmp_path / f"{name}.json").read_text())

    nodes = [node("a")]
    until(lambda: read_lease(tmp_path / "shared"), "a lighthouse")
    nodes.append(node("b"))
    assert [state(name)["preloaded"] for name in "ab"] == [[], []]
    spare = node("c")
    assert any("The standby has loaded" in line for line in spare.stderr)
    nodes[1].lose()
    found = state("c")
    assert found["preloaded"] == ["plain"]
    assert found["values"] == ["constant", found["seat"], f"scratch of {found['seat']}"]
    if replicas:
        assert found["seat"] == state("b")["seat"]
        assert any(line.endswith("] hello from c\n") for line in spare.stdout)
    processes = spare.family()
    spare.kill()
    until(
        lambda: not any(lives(each.pid) for each in processes),
        "the spare's processes exit with their launcher",
    )


@pytest.mark.parametrize("defect", [None, "other job", "writable", "too large", "damaged", "not touched"])
def test_only_intact_and_private_imports_of_a_running_node_of_this_job_are_used(
    tmp_path, monkeypatch, defect
):
    monkeypatch.setattr(shared_imports, "POLL_S", 0.01)
    monkeypatch.setattr(shared_imports, "FILE_BYTES_MAX", 1000)
    (place := tmp_path / LEASE_DIRECTORY).mkdir()
    good = {"modules": [], "changes": [], "own": [], "volatile": [], "environment": {}, "key": "job"}
    changed = {
        "other job": {"key": "other"},
        "too large": {"own": ["x" * 1000]},
        "damaged": {"modules": [["name", "file", 3]]},
    }
    for name, content in ("good", good), ("tested", good | changed.get(defect, {})):
        (place / f"imports-{name}").write_text(json.dumps(content))
        (place / f"imports-{name}").chmod(0o666 if (name, defect) == ("tested", "writable") else 0o600)

    def touch_until_read(*names):
        def is_read():
            for name in names:
                os.utime(place / f"imports-{name}", ns=(0, time.time_ns()))
            return names[-1] in reader.nodes

        until(is_read, "the file is read")

    with closing(SharedImports(tmp_path, "job")) as reader:
        touch_until_read(*([] if defect == "not touched" else ["tested"]), "good")
        (place / "imports-last").write_text(json.dumps(good))
        (place / "imports-last").chmod(0o600)
        touch_until_read("last")
        assert ("tested" in reader.nodes) == (defect is None)


def test_published_imports_are_private_and_removed_at_exit(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_imports, "POLL_S", 0.01)
    (place := tmp_path / LEASE_DIRECTORY).mkdir()
    with closing(SharedImports(tmp_path, "job")) as shared:
        shared.publish("seat", NodeImports([], [{"TOKEN": "secret"}], [], [], {}))
        until((place / "imports-seat").exists, "the file")
        assert (place / "imports-seat").stat().st_mode & 0o777 == 0o600
        assert read_lease(tmp_path) is None
    until(lambda: not any(place.iterdir()), "the file is removed")
