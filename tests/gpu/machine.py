"""Finds the GPUs and the packages that the suite needs."""

from __future__ import annotations

import json
import platform
import subprocess
import sys
from dataclasses import dataclass
from importlib.metadata import version
from importlib.util import find_spec

PACKAGES = {
    "click": "click",
    "hypothesis": "hypothesis",
    "msgspec": "msgspec",
    "numpy": "numpy",
    "psutil": "psutil",
    "pydantic": "pydantic",
    "pytest": "pytest",
    "rich": "rich",
    "torch": "torch",
    "yaml": "PyYAML",
    "zmq": "pyzmq",
}
"""The distribution of each module that the suite itself needs. Some scenarios add frameworks."""
NAMED_VERSIONS = ("torch", "transformers", "lightning", "peft")
# The suite's own process stays free of PyTorch and of a CUDA context.
QUERY = """
import json, torch
gpus = [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]
nccl = ".".join(map(str, torch.cuda.nccl.version())) if gpus else None
print(json.dumps({"names": gpus, "cuda": torch.version.cuda, "nccl": nccl}))
"""


@dataclass(frozen=True)
class Gpus:
    names: list[str]
    cuda: str | None = None
    nccl: str | None = None

    def __str__(self):
        names = ", ".join(sorted(set(self.names)))
        return f"{len(self.names)} x {names}, CUDA {self.cuda}, NCCL {self.nccl}"


def missing_packages(modules):
    return [PACKAGES.get(module, module) for module in sorted(modules) if find_spec(module) is None]


def find_gpus():
    answer = subprocess.run([sys.executable, "-c", QUERY], stdout=subprocess.PIPE, text=True, check=True)
    return Gpus(**json.loads(answer.stdout.splitlines()[-1]))


def describe_versions():
    packages = (f"{name} {version(name)}" for name in NAMED_VERSIONS if find_spec(name))
    return ", ".join([f"Python {platform.python_version()}", *packages])
