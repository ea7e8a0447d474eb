"""Checkpoint directories on a file system, and in MinIO and Azurite servers on loopback."""

from __future__ import annotations

import os
from contextlib import closing
from uuid import uuid4

import pytest

from stress.nemesis.bucket import azurite, minio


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


@pytest.fixture(scope="session")
def azurite_process(tmp_path_factory):
    pytest.importorskip("obstore")
    if problem := azurite.missing():
        pytest.skip(problem)
    with closing(azurite.Azurite(tmp_path_factory.mktemp("azurite"))) as server:
        server.create_container()
        yield server


def point_at(server, monkeypatch):
    for name in [name for name in os.environ if name.startswith(minio.PROVIDER_PREFIXES)]:
        monkeypatch.delenv(name)
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def azure_url(azurite_process, monkeypatch):
    point_at(azurite_process, monkeypatch)
    return f"az://{minio.BUCKET}/{uuid4().hex}/run"


@pytest.fixture
def server(minio_process, monkeypatch):
    point_at(minio_process, monkeypatch)
    yield minio_process
    if minio_process.process.poll() is not None:
        minio_process.start()


@pytest.fixture
def url(server):
    return f"s3://{minio.BUCKET}/{uuid4().hex}/run"


@pytest.fixture(
    params=[
        "file system",
        pytest.param("bucket", marks=pytest.mark.integration),
        pytest.param("azure", marks=[pytest.mark.integration, pytest.mark.release]),
    ]
)
def place(request, tmp_path):
    """A value for ``checkpoint_dir``."""
    fixture = {"bucket": "url", "azure": "azure_url"}.get(request.param)
    return request.getfixturevalue(fixture) if fixture else str(tmp_path / "run")
