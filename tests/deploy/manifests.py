"""Load the manifests in ``deploy/kubernetes`` and resolve their containers as Kubernetes does."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import yaml

from tests.harness.process import REPOSITORY

DIRECTORY = REPOSITORY / "deploy" / "kubernetes"
Manifest = dict[str, Any]


class Container(NamedTuple):
    """The only container of a pod template."""

    file: str
    pod: Manifest
    """The pod's ``spec``."""
    spec: Manifest

    def environment(self, labels: Mapping[str, str], secrets: Mapping[str, str]) -> dict[str, str]:
        """Return the environment variables of a pod with these labels or annotations.

        ``secrets`` is keyed by ``NAME/KEY``.
        """
        return {entry["name"]: _value(entry, labels, secrets) for entry in self.spec["env"]}

    def command(self, environment: Mapping[str, str]) -> list[str]:
        """Return the command with ``$(VARIABLE)`` references expanded."""
        return [
            re.sub(r"\$\((\w+)\)", lambda found: environment[found[1]], word) for word in self.spec["command"]
        ]


def _value(entry: Manifest, labels: Mapping[str, str], secrets: Mapping[str, str]) -> str:
    if "value" in entry:
        return str(entry["value"])
    source = entry["valueFrom"]
    if "secretKeyRef" in source:
        return secrets[f"{source['secretKeyRef']['name']}/{source['secretKeyRef']['key']}"]
    (name,) = re.findall(r"^metadata\.(?:labels|annotations)\['(.+)'\]$", source["fieldRef"]["fieldPath"])
    return labels[name]


def manifests() -> dict[str, list[Manifest]]:
    """Return the manifests by file name."""
    files = sorted(DIRECTORY.glob("*.yaml"))
    return {file.name: list(yaml.safe_load_all(file.read_text(encoding="utf-8"))) for file in files}


def jobs(manifest: Manifest) -> Iterator[Manifest]:
    """Yield the ``spec`` of each Job in the manifest."""
    if manifest["kind"] == "Job":
        yield manifest["spec"]
    elif manifest["kind"] == "JobSet":
        yield from (replicated["template"]["spec"] for replicated in manifest["spec"]["replicatedJobs"])


def containers() -> dict[str, Container]:
    """Return the containers by file name."""
    found = {}
    for name, documents in manifests().items():
        for manifest in documents:
            owners = [manifest["spec"]] if manifest["kind"] == "Deployment" else jobs(manifest)
            for owner in owners:
                pod = owner["template"]["spec"]
                (container,) = pod["containers"]
                found[name] = Container(name, pod, container)
    return found
