"""A MinIO server with one bucket. The tests and the benchmark use it too."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

from procguard.system.network.servers import ReservedPort

BUCKET, KEY, SECRET, REGION = "jobs", "test-key", "test-secret", "us-east-1"
START_TIMEOUT_S = 180.0
PROVIDER_PREFIXES = ("AWS_", "GOOGLE_", "AZURE_")


def missing() -> str | None:
    """Return why the server cannot run, or None."""
    return None if shutil.which("minio") else "minio is not installed (conda-forge: minio-server)"


class Minio:
    """Serves ``directory`` from ``start`` until ``kill``."""

    def __init__(self, directory: Path, host: str = "127.0.0.1") -> None:
        with closing(ReservedPort()) as reserved:
            self.address = host, reserved.port
        self._directory = directory
        self.process: subprocess.Popen[bytes] | None = None
        (directory / "data" / BUCKET).mkdir(parents=True)

    @property
    def environment(self) -> dict[str, str]:
        """An explicit endpoint and credentials, with which a client contacts no other address."""
        return {
            "AWS_ENDPOINT_URL": "http://{}:{}".format(*self.address),
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_REGION": REGION,
            "NO_PROXY": self.address[0],
        }

    def use_in_this_process(self) -> None:
        """Replace all provider settings in ``os.environ``."""
        for name in [name for name in os.environ if name.startswith(PROVIDER_PREFIXES)]:
            del os.environ[name]
        os.environ.update(self.environment)

    def client(self) -> Any:
        """Return a plain obstore client, which shares no code with ProcGuard."""
        from obstore.store import S3Store

        return S3Store(
            BUCKET,
            endpoint=self.environment["AWS_ENDPOINT_URL"],
            access_key_id=KEY,
            secret_access_key=SECRET,
            region=REGION,
            client_options={"allow_http": True},
            retry_config={"max_retries": 100, "retry_timeout": timedelta(seconds=START_TIMEOUT_S)},
        )

    def download(self, prefix: str, target: Path) -> Path:
        """Copy the objects directly below ``prefix`` into a new directory."""
        client = self.client()
        target.mkdir(parents=True)
        for each in client.list_with_delimiter(prefix)["objects"]:
            (target / each["path"].rpartition("/")[2]).write_bytes(client.get(each["path"]).bytes())
        return target

    def start(self) -> None:
        """Start or restart the server, and wait until it answers."""
        settings = {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET, "HOME": str(self._directory)}
        settings |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "PATH": os.environ["PATH"]}
        command = ["minio", "server", "--quiet", "--address", "{}:{}".format(*self.address), "data"]
        with (self._directory / "minio.log").open("ab") as log:
            self.process = subprocess.Popen(
                command,
                env=settings,
                cwd=self._directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        deadline = time.monotonic() + START_TIMEOUT_S
        while not self._is_listening():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"MinIO did not start:\n{(self._directory / 'minio.log').read_text()}")
            time.sleep(0.05)
        self.client().list_with_delimiter()

    def kill(self) -> None:
        """Kill the server with SIGKILL. Its data stays."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(self.address) == 0
