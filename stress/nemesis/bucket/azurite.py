"""Azurite, Microsoft's emulator of Azure's storage, with one container."""

from __future__ import annotations

import base64
import hmac
import http.client
import os
import shutil
import subprocess
import time
from contextlib import closing, suppress
from email.utils import formatdate
from pathlib import Path

from procguard.system.network.servers import ReservedPort
from stress.nemesis.bucket.minio import BUCKET, START_TIMEOUT_S

ACCOUNT, KEY, HOST = "test", base64.b64encode(b"test-key").decode(), "127.0.0.1"


def missing() -> str | None:
    """Return why the server cannot run, or None."""
    return None if shutil.which("azurite-blob") else "azurite-blob is not installed (npm: azurite)"


class Azurite:
    """Serves ``directory`` on loopback until ``close``."""

    def __init__(self, directory: Path) -> None:
        with closing(ReservedPort()) as reserved:
            self._port = reserved.port
        options = f"--blobHost {HOST} --blobPort {self._port} --disableTelemetry --skipApiVersionCheck"
        with (directory / "azurite.log").open("ab") as log:
            self._process = subprocess.Popen(
                ["azurite-blob", *options.split()],
                env={"AZURITE_ACCOUNTS": f"{ACCOUNT}:{KEY}", "PATH": os.environ["PATH"]},
                cwd=directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    @property
    def environment(self) -> dict[str, str]:
        """An explicit endpoint and credentials, with which a client contacts no other address."""
        return {
            "AZURE_STORAGE_ENDPOINT": f"http://{HOST}:{self._port}/{ACCOUNT}",
            "AZURE_STORAGE_ACCOUNT_NAME": ACCOUNT,
            "AZURE_STORAGE_ACCOUNT_KEY": KEY,
            "NO_PROXY": HOST,
        }

    def create_container(self) -> None:
        """Wait for the server, and sign the request by hand, because obstore cannot create containers."""
        headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
        signed = [*(f"{name}:{value}" for name, value in headers.items()), f"/{ACCOUNT}/{ACCOUNT}/{BUCKET}"]
        text = "PUT" + "\n" * 12 + "\n".join([*signed, "restype:container"])
        signature = base64.b64encode(hmac.digest(base64.b64decode(KEY), text.encode(), "sha256")).decode()
        headers["Authorization"] = f"SharedKey {ACCOUNT}:{signature}"
        deadline = time.monotonic() + START_TIMEOUT_S
        while self._process.poll() is None and time.monotonic() < deadline:
            with suppress(ConnectionError), closing(http.client.HTTPConnection(HOST, self._port)) as client:
                client.request("PUT", f"/{ACCOUNT}/{BUCKET}?restype=container", headers=headers)
                if (response := client.getresponse()).status != http.client.CREATED:
                    raise RuntimeError(f"Azurite refused to create a container: {response.read()!r}")
                return
            time.sleep(0.05)
        raise RuntimeError("Azurite did not start; see azurite.log")

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
