"""Runs the real CUDA build of PyTorch without a GPU.

A preloaded library replaces the CUDA runtime (``runtime.cpp``) and NCCL (``nccl.cpp``), and ``kernels``
replaces each CUDA kernel with its CPU version. Everything above that is PyTorch's own code: the caching
allocator, stream pools, autograd's device threads, FSDP2 and ``ProcessGroupNCCL``.

The emulator can test ordering, blocking and memory use. It cannot test speed, drivers or hardware.
"""

from __future__ import annotations

import ctypes
import hashlib
import os
import subprocess
import sysconfig
from pathlib import Path

HERE = Path(__file__).parent
LIBRARY = "libcuda.so.1"
"""PyTorch opens the driver under this name."""


def build(directory):
    """Compile the library against the headers in PyTorch's wheels, if it is outdated. Return its path."""
    sources = sorted([*HERE.glob("*.cpp"), *HERE.glob("*.h")])
    # Several checkouts may share an environment.
    version = hashlib.sha256(b"".join(source.read_bytes() for source in sources)).hexdigest()[:16]
    library = Path(directory, "emulator", version, LIBRARY).resolve()
    if library.exists():
        return library
    packages = Path(sysconfig.get_path("platlib"))
    headers = [*packages.glob("nvidia/*/include"), packages / "triton/backends/nvidia/include"]
    headers.append(packages / "torch/include")
    if not any((each / "nccl.h").exists() for each in headers):
        raise SystemExit(f"{packages} has no CUDA build of PyTorch; run `make test-cuda`")
    options = ["-std=c++20", "-O1", "-Wall", "-shared", "-fPIC", "-pthread", f"-Wl,-soname,{LIBRARY}"]
    options += [f"-isystem{each}" for each in headers]
    library.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run([os.environ.get("CXX", "g++"), *options, *HERE.glob("*.cpp"), "-o", library], check=True)
    return library


def is_loaded():
    return hasattr(ctypes.CDLL(None), "host_synchronizations")


def variable(name):
    """Return a counter or fault switch that the library exports. Read and assign its ``value``."""
    return ctypes.c_long.in_dll(ctypes.CDLL(None), name)
