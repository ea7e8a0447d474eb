"""The manifests are valid, agree with each other, and use options that ProcGuard accepts."""

from __future__ import annotations

import re
import signal
from dataclasses import fields
from typing import Any

import kubernetes_validate
import pytest
import yaml

from procguard.agent.command_line.cli import build_launch_config
from procguard.agent.command_line.options import parse
from procguard.config.lighthouse import load_lighthouse_config
from procguard.env import TrainerSettings, parse_address
from procguard.exit_codes import DO_NOT_RETRY, SIGNAL_BASE, USAGE
from procguard.lighthouse.cli import main as lighthouse
from tests.deploy.manifests import REPOSITORY, Container, Manifest, containers, jobs, manifests

VERSIONS = ["1.31", kubernetes_validate.latest_version()]
"""The oldest version that enables all used fields by default, and the newest known version."""
NODE_GRACE_S = 50
"""Kubernetes considers a node lost this long after its last heartbeat."""
LABELS = {
    "job-name": "digits",
    "batch.kubernetes.io/job-completion-index": "1",
    "jobset.sigs.k8s.io/jobset-name": "digits",
    "jobset.sigs.k8s.io/job-index": "2",
}
PAGE = REPOSITORY / "docs" / "deployment" / "kubernetes.md"
SECRETS = {"procguard-lighthouse/token": "0123456789abcdef"}
ALL = [manifest for documents in manifests().values() for manifest in documents]
CONTAINERS = containers()
TRAINERS = [container for name, container in CONTAINERS.items() if name != "lighthouse.yaml"]
JOBS = [job for manifest in ALL for job in jobs(manifest)]


def of_kind(kind: str, name: str) -> Manifest:
    (found,) = [each for each in ALL if (each["kind"], each["metadata"]["name"]) == (kind, name)]
    return found


def settings_of_lighthouse() -> Any:
    _, *arguments = CONTAINERS["lighthouse.yaml"].command({})
    flags = lighthouse.make_context("procguard-lighthouse", arguments).params
    return load_lighthouse_config(None, {name: flag for name, flag in flags.items() if "tick" not in name})


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("manifest", ALL, ids=lambda each: f"{each['kind']}-{each['metadata']['name']}")
def test_manifests_match_the_published_schemas(manifest: Manifest, version: str) -> None:
    if manifest["kind"] != "JobSet":  # JobSet is a custom resource, so only its Jobs are validated
        kubernetes_validate.validate(manifest, version, strict=True)
    for job in jobs(manifest):
        whole = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "part"}, "spec": job}
        kubernetes_validate.validate(whole, version, strict=True)


def test_the_lighthouse_options_are_valid_and_match_the_mounts() -> None:
    settings = settings_of_lighthouse()
    mounts = {mount["mountPath"] for mount in CONTAINERS["lighthouse.yaml"].spec["volumeMounts"]}
    assert {str(settings.keys), str(settings.state_dir)} == mounts


def test_lighthouse_ports_match_in_the_options_container_and_service() -> None:
    settings, container = settings_of_lighthouse(), CONTAINERS["lighthouse.yaml"].spec
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert ports == {"members": settings.port, "notices": settings.port + 1, "http": settings.http_port}
    service = of_kind("Service", "procguard-lighthouse")["spec"]
    assert {port["targetPort"]: port["port"] for port in service["ports"]} == ports
    probes = [container["readinessProbe"], container["livenessProbe"]]
    assert {probe["httpGet"]["port"] for probe in probes} == {"http"}
    pods = of_kind("Deployment", "procguard-lighthouse")["spec"]["template"]
    assert service["selector"] == pods["metadata"]["labels"]


def test_quorum_lease_outlasts_rescheduling_the_lighthouse_pod_after_a_node_loss() -> None:
    tolerations = CONTAINERS["lighthouse.yaml"].pod["tolerations"]
    evicted_s = NODE_GRACE_S + max(toleration["tolerationSeconds"] for toleration in tolerations)
    # Allow 20 s for the lighthouse to restart and for the replicas to reconnect.
    assert settings_of_lighthouse().standing_lease_ms > (evicted_s + 20) * 1000


def test_the_lighthouse_hostname_is_a_service_name() -> None:
    assert of_kind("Service", CONTAINERS["lighthouse.yaml"].pod["hostname"])


@pytest.mark.parametrize("container", TRAINERS, ids=lambda each: each.file)
def test_trainer_commands_and_environment_variables_are_valid(container: Container) -> None:
    environment = container.environment(LABELS, SECRETS)
    known = {field.metadata["variable"].name for field in fields(TrainerSettings)}
    assert set(environment) <= known
    settings = TrainerSettings.read(environment)
    program, *arguments = container.command(environment)
    assert program == "procguard-run"
    line = parse(arguments, environment)
    config = build_launch_config(line, environment)
    assert config.shutdown_timeout < container.pod["terminationGracePeriodSeconds"]
    for address in [settings.lighthouse, *filter(None, [config.rdzv_endpoint])]:
        found = parse_address(str(address))
        assert of_kind("Service", found.host)
        assert found.port == settings_of_lighthouse().port


@pytest.mark.parametrize("job", JOBS, ids=["Job", "JobSet"])
def test_the_pod_failure_policy_uses_the_documented_exit_codes(job: Manifest) -> None:
    disrupted = [{"type": "DisruptionTarget", "status": "True"}]

    def among(*codes: int) -> dict[str, Any]:
        return {"operator": "In", "values": list(codes)}

    assert job["podFailurePolicy"]["rules"] == [
        {"action": "Ignore", "onPodConditions": disrupted},
        {"action": "Ignore", "onExitCodes": among(SIGNAL_BASE + signal.SIGTERM)},
        {"action": "FailJob", "onExitCodes": among(USAGE, DO_NOT_RETRY)},
    ]
    assert job["template"]["spec"]["restartPolicy"] == "Never"  # the API server requires it with these rules
    assert job["podReplacementPolicy"] == "Failed"  # also required with these rules


@pytest.mark.parametrize("container", CONTAINERS.values(), ids=lambda each: each.file)
def test_key_secrets_match_the_documented_commands(container: Container) -> None:
    made = dict(
        re.findall(
            r"kubectl create secret generic (\S+) ((?:--from\S+ ?(?:\\\n +)?)+)",
            PAGE.read_text(encoding="utf-8"),
        )
    )
    (secret,) = [volume["secret"] for volume in container.pod["volumes"] if "secret" in volume]
    (path,) = [entry["value"] for entry in container.spec["env"] if entry["name"] == "PROCGUARD_KEYS"]
    assert path.removeprefix("/keys/") in made[secret["secretName"]]


def test_kubeflows_variables_are_understood() -> None:
    """Use the variables that Kubeflow Trainer v2 sets on each node with the torch-distributed runtime."""
    (job,) = re.findall(r"```yaml\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    _, *arguments = yaml.safe_load(job)["spec"]["trainer"]["command"]
    variables = {
        "PET_NNODES": "4",
        "PET_NPROC_PER_NODE": "2",
        "PET_NODE_RANK": "3",
        "PET_MASTER_ADDR": "job-node-0-0.job",
        "PET_MASTER_PORT": "29500",
    }
    config = build_launch_config(parse(arguments, variables), variables)
    assert (config.min_nodes, config.max_nodes, config.nproc_per_node) == (4, 4, 2)
    assert (config.node_rank, config.master_addr, config.master_port) == (3, "job-node-0-0.job", 29500)


def test_jobs_in_the_jobset_have_the_maximum_backoff_limit() -> None:
    """Otherwise, repeated failures of one replica group would fail the whole JobSet."""
    (job,) = jobs(of_kind("JobSet", "digits-groups"))
    assert job["backoffLimit"] == 2**31 - 1
