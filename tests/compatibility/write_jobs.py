"""Archives the checkpoint directory and the bucket of a stopped job of the release on ``PYTHONPATH``.

Each has checkpoints, a lease and an incident log. ``NAME.json`` is the release's own report of it.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
sys.path.append(str(HERE.parent.parent))

from stress.nemesis.bucket.minio import BUCKET, Minio  # noqa: E402


def run(name, location, root):
    launcher = "-m", "procguard.agent", "--replicas=1", f"--checkpoint-dir={location}"
    job = subprocess.run([sys.executable, *launcher, "stored_job.py", "--stop"], cwd=root, check=False)
    assert job.returncode == 143
    report = [sys.executable, "-m", "procguard.main", "report", location, "--json"]
    (root / f"{name}.json").write_bytes(subprocess.check_output(report, cwd=root))


with tempfile.TemporaryDirectory() as temporary, tempfile.TemporaryDirectory() as storage:
    root, server = Path(temporary), Minio(Path(storage))
    shutil.copy(HERE / "stored_job.py", root)
    run("directory", "directory", root)
    try:
        server.start()
        server.use_in_this_process()
        run("bucket", f"s3://{BUCKET}/stored", root)
        client = server.client()
        for each in client.list("stored").collect():
            path = root / "bucket" / each["path"].removeprefix("stored/")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(client.get(each["path"]).bytes())
    finally:
        server.kill()
    for key in list(root.rglob("job.key")):  # the repository contains no secrets; see test_job_commands.py
        key.unlink()
    with tarfile.open(Path(sys.argv[1]), "w:xz") as archive:
        archive.add(root, ".")
