"""Checkpoint directories on a file system and in a real MinIO server on loopback."""

from __future__ import annotations

import os
from uuid import uuid4

import pytest

from nemesis.bucket import minio


@pytest.fixture(scope="session")
def minio_process(tmp_path_factory):
    pytest.importorskip("obstore")
    if problem := minio.missing():
        pytest.skip(problem)
    server = minio.Minio(tmp_path_factory.mktemp("minio"))
    try:
        server.start()
        yield server
    finally:
        server.kill()


@pytest.fixture
def server(minio_process, monkeypatch):
    for name in [name for name in os.environ if name.startswith(minio.PROVIDER_PREFIXES)]:
        monkeypatch.delenv(name)
    for name, value in minio_process.environment.items():
        monkeypatch.setenv(name, value)
    yield minio_process
    if minio_process.process.poll() is not None:
        minio_process.start()


@pytest.fixture
def url(server):
    return f"s3://{minio.BUCKET}/{uuid4().hex}/run"


@pytest.fixture(params=["file system", pytest.param("bucket", marks=pytest.mark.integration)])
def place(request, tmp_path):
    """A value for ``checkpoint_dir``."""
    return request.getfixturevalue("url") if request.param == "bucket" else str(tmp_path / "run")
