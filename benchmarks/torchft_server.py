"""Runs torchft's Rust lighthouse with only the standard library loaded, so that its memory is its own."""

from __future__ import annotations

import importlib.util
import json
import os
import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.machinery import ExtensionFileLoader
from pathlib import Path
from typing import Any


def compiled_part() -> Any:
    """Load ``torchft._torchft`` without importing the ``torchft`` package."""
    (directory,) = importlib.util.find_spec("torchft").submodule_search_locations  # type: ignore[union-attr,misc]
    (path,) = Path(directory).glob("_torchft*.so")
    loader = ExtensionFileLoader("_torchft", str(path))
    module = importlib.util.module_from_spec(importlib.util.spec_from_loader("_torchft", loader))  # type: ignore[arg-type]
    loader.exec_module(module)
    return module


@contextmanager
def stderr_silenced() -> Iterator[None]:
    """Discard stderr, where torchft logs every operation."""
    stderr = os.dup(2)
    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), 2)
    try:
        yield
    finally:
        os.dup2(stderr, 2)
        os.close(stderr)


def main(arguments: list[str]) -> None:
    """Serve until stdin closes. Arguments: MIN_REPLICAS JOIN_MS TICK_MS HEARTBEAT_MS [--as-shipped]."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    compiled = importlib.import_module("torchft._torchft") if "--as-shipped" in arguments else compiled_part()
    with stderr_silenced():
        server = compiled.LighthouseServer("127.0.0.1:0", *map(int, arguments[:4]))
        port = server.address().rpartition(":")[2]
        print(json.dumps({"address": f"127.0.0.1:{port}"}), flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main(sys.argv[1:])
