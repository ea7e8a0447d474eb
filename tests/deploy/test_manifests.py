"""The Kubernetes manifests are valid, agree with each other and the docs, and use valid ProcGuard options.

The manifests deploy the trainers and the lighthouse, the server that coordinates them.
"""

from __future__ import annotations

import re
import signal
from dataclasses import fields
from typing import Any

import kubernetes_validate
import pytest
import yaml

from procguard.agent.command_line.job_plan import _launch_config
from procguard.agent.command_line.options import parse
from procguard.config.lighthouse import load_lighthouse_config
from procguard.env import TrainerSettings, parse_address
from procguard.exit_codes import DO_NOT_RETRY, SIGNAL_BASE, USAGE
from procguard.lighthouse.cli import main as lighthouse
from tests.deploy.manifests import Container, Manifest, containers, jobs, manifests
from tests.harness.process import REPOSITORY

VERSIONS = ["1.31", kubernetes_validate.latest_version()]
"""The oldest Kubernetes version that enables all used fields by default, and the newest known version."""
NODE_GRACE_S = 50
"""Kubernetes considers a node lost this long after its last heartbeat."""
LABELS = {
    "job-name": "digits",
    "batch.kubernetes.io/job-completion-index": "1",
    "jobset.sigs.k8s.io/jobset-name": "digits",
    "jobset.sigs.k8s.io/job-index": "2",
    "batch.kubernetes.io/controller-uid": "uid-of-the-job",
    "jobset.sigs.k8s.io/jobset-uid": "uid-of-the-jobset",
}
PAGE = REPOSITORY / "docs" / "deployment" / "kubernetes.md"
SECRETS = {"procguard-lighthouse/token": "0123456789abcdef"}
ALL = [manifest for documents in manifests().values() for manifest in documents]
CONTAINERS = containers()
TRAINERS = [container for name, container in CONTAINERS.items() if name != "lighthouse.yaml"]
WITH_KEYS = [
    container for name, container in CONTAINERS.items() if name not in ("job.yaml", "one-world.yaml")
]
JOBS = [job for manifest in ALL for job in jobs(manifest)]


def of_kind(kind: str, name: str) -> Manifest:
    (found,) = [each for each in ALL if (each["kind"], each["metadata"]["name"]) == (kind, name)]
    return found


def settings_of_lighthouse() -> Any:
    _, *arguments = CONTAINERS["lighthouse.yaml"].command({})
    flags = lighthouse.make_context("procguard-lighthouse", arguments).params
    del flags["owner"], flags["job_public_key"]  # internal to procguard-run, and not settings
    return load_lighthouse_config(None, {name: flag for name, flag in flags.items() if "tick" not in name})


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("manifest", ALL, ids=lambda each: f"{each['kind']}-{each['metadata']['name']}")
def test_manifests_pass_strict_validation_against_the_kubernetes_schemas(
    manifest: Manifest, version: str
) -> None:
    # JobSet is a custom resource with no built-in schema, so only the Jobs inside it are validated.
    if manifest["kind"] != "JobSet":
        kubernetes_validate.validate(manifest, version, strict=True)
    for job in jobs(manifest):
        whole = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "part"}, "spec": job}
        kubernetes_validate.validate(whole, version, strict=True)


def test_lighthouse_flags_are_valid_and_its_key_and_state_paths_match_the_volume_mounts() -> None:
    settings = settings_of_lighthouse()
    mounts = {mount["mountPath"] for mount in CONTAINERS["lighthouse.yaml"].spec["volumeMounts"]}
    assert {str(settings.keys), str(settings.state_dir)} == mounts


def test_lighthouse_ports_agree_between_its_flags_container_ports_probes_and_service() -> None:
    settings, container = settings_of_lighthouse(), CONTAINERS["lighthouse.yaml"].spec
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert ports == {"members": settings.port, "notices": settings.port + 1, "http": settings.http_port}
    service = of_kind("Service", "procguard-lighthouse")["spec"]
    assert {port["targetPort"]: port["port"] for port in service["ports"]} == ports
    probes = [container["readinessProbe"], container["livenessProbe"]]
    assert {probe["httpGet"]["port"] for probe in probes} == {"http"}
    pods = of_kind("Deployment", "procguard-lighthouse")["spec"]["template"]
    assert service["selector"] == pods["metadata"]["labels"]


def test_quorum_lease_exceeds_the_time_to_reschedule_the_lighthouse_pod_after_a_node_loss() -> None:
    """The quorum lease is how long the replicas may keep training without reaching the lighthouse."""
    tolerations = CONTAINERS["lighthouse.yaml"].pod["tolerations"]
    evicted_s = NODE_GRACE_S + max(toleration["tolerationSeconds"] for toleration in tolerations)
    # Allow 20 s for the lighthouse to restart and for the replicas to reconnect.
    assert settings_of_lighthouse().standing_lease_ms > (evicted_s + 20) * 1000


def test_the_lighthouse_pods_hostname_is_the_name_of_a_service_in_the_manifests() -> None:
    assert of_kind("Service", CONTAINERS["lighthouse.yaml"].pod["hostname"])


@pytest.mark.parametrize("container", TRAINERS, ids=lambda each: each.file)
def test_trainer_commands_and_environment_variables_are_valid(container: Container) -> None:
    environment = container.environment(LABELS, SECRETS)
    known = {field.metadata["variable"].name for field in fields(TrainerSettings)}
    assert set(environment) <= known
    settings = TrainerSettings.read(environment)
    program, *arguments = container.command(environment)
    assert program == "procguard-run"
    arguments = [word.replace("=gpu", "=1") for word in arguments]  # this machine may have none
    line = parse(arguments, environment)
    config = _launch_config(line, environment)
    assert config.shutdown_timeout < container.pod["terminationGracePeriodSeconds"]
    assert (settings.lighthouse is not None) == (container in WITH_KEYS)
    for address in filter(None, [settings.lighthouse, config.rdzv_endpoint]):
        found = parse_address(str(address))
        assert of_kind("Service", found.host)
        assert found.port == settings_of_lighthouse().port


@pytest.mark.parametrize("job", JOBS, ids=["Job with keys", "Job", "JobSet", "one world"])
def test_pod_failure_policy_ignores_disruptions_and_sigterm_but_fails_on_non_retryable_exits(
    job: Manifest,
) -> None:
    disrupted = [{"type": "DisruptionTarget", "status": "True"}]

    def exit_codes_in(*codes: int) -> dict[str, Any]:
        return {"operator": "In", "values": list(codes)}

    fatal = [{"action": "FailJob", "onExitCodes": exit_codes_in(USAGE, DO_NOT_RETRY)}]
    # A late replacement must not end a pod that is saving. Only this kind of Job supports FailIndex.
    if "backoffLimitPerIndex" in job:
        fatal = [
            {"action": "FailJob", "onExitCodes": exit_codes_in(USAGE)},
            {"action": "FailIndex", "onExitCodes": exit_codes_in(DO_NOT_RETRY)},
        ]
    assert job["podFailurePolicy"]["rules"] == [
        {"action": "Ignore", "onPodConditions": disrupted},
        {"action": "Ignore", "onExitCodes": exit_codes_in(SIGNAL_BASE + signal.SIGTERM)},
        *fatal,
    ]
    # Kubernetes requires restartPolicy "Never" in a Job with a podFailurePolicy.
    assert job["template"]["spec"]["restartPolicy"] == "Never"
    # Kubernetes requires podReplacementPolicy "Failed" in a Job with a podFailurePolicy.
    assert job["podReplacementPolicy"] == "Failed"


@pytest.mark.parametrize("container", WITH_KEYS, ids=lambda each: each.file)
def test_each_container_mounts_a_secret_that_the_docs_create_with_the_key_file_it_needs(
    container: Container,
) -> None:
    made = dict(
        re.findall(
            r"kubectl create secret generic (\S+) ((?:--from\S+ ?(?:\\\n +)?)+)",
            PAGE.read_text(encoding="utf-8"),
        )
    )
    (secret,) = [volume["secret"] for volume in container.pod["volumes"] if "secret" in volume]
    (path,) = [entry["value"] for entry in container.spec["env"] if entry["name"] == "PROCGUARD_KEYS"]
    assert path.removeprefix("/keys/") in made[secret["secretName"]]


def test_the_documented_kubeflow_command_reads_its_topology_from_pet_environment_variables() -> None:
    """Kubeflow Trainer v2 passes the node count, node rank, and master address in ``PET_*`` variables."""
    (job,) = re.findall(r"```yaml\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    _, *arguments = yaml.safe_load(job)["spec"]["trainer"]["command"]
    variables = {
        "PET_NNODES": "4",
        "PET_NPROC_PER_NODE": "2",
        "PET_NODE_RANK": "3",
        "PET_MASTER_ADDR": "job-node-0-0.job",
        "PET_MASTER_PORT": "29500",
    }
    config = _launch_config(parse(arguments, variables), variables)
    assert (config.min_nodes, config.max_nodes, config.nproc_per_node) == (4, 4, 2)
    assert (config.node_rank, config.master_addr, config.master_port) == (3, "job-node-0-0.job", 29500)


def test_jobs_in_the_jobset_have_the_maximum_backoff_limit() -> None:
    """With a lower ``backoffLimit``, repeated failures of one Job would fail the whole JobSet."""
    (job,) = jobs(of_kind("JobSet", "digits-groups"))
    assert job["backoffLimit"] == 2**31 - 1


def test_a_job_is_complete_only_when_all_pods_have_succeeded_because_any_of_them_may_save_the_model():
    for job in (job for job in JOBS if job != of_kind("Job", "train")["spec"]):
        assert "successPolicy" not in job
        assert job["completions"] == job["parallelism"]
    assert of_kind("JobSet", "digits-groups")["spec"]["successPolicy"]["operator"] == "All"


@pytest.mark.parametrize(
    ("file", "uid"),
    [
        ("one-world.yaml", "uid-of-the-job"),
        ("job.yaml", "uid-of-the-job"),
        ("job-with-keys.yaml", "uid-of-the-job"),
        ("jobset.yaml", "uid-of-the-jobset"),
    ],
)
def test_the_launch_id_is_the_uid_of_the_object_that_owns_all_replicas(file, uid):
    assert TrainerSettings.read(CONTAINERS[file].environment(LABELS, SECRETS)).launch_id == uid


def test_the_jobs_pods_meet_on_a_shared_volume_and_accept_connections_only_from_each_other():
    container = CONTAINERS["job.yaml"]
    options = parse(container.command({})[1:], {}).options
    (mount,) = [
        each
        for each in container.spec["volumeMounts"]
        if options["checkpoint_dir"].startswith(each["mountPath"])
    ]
    (volume,) = [each for each in container.pod["volumes"] if each["name"] == mount["name"]]
    claim = of_kind("PersistentVolumeClaim", volume["persistentVolumeClaim"]["claimName"])
    assert claim["spec"]["accessModes"] == ["ReadWriteMany"]
    assert of_kind("Job", "digits")["spec"]["parallelism"] >= options["nnodes"][1]
    policy, own = of_kind("NetworkPolicy", "digits")["spec"], {"matchLabels": {"job-name": "digits"}}
    assert (policy["podSelector"], policy["ingress"]) == (own, [{"from": [{"podSelector": own}]}])


def test_one_world_is_complete_without_its_spares():
    _, nodes = parse(CONTAINERS["one-world.yaml"].command({})[1:], {}).options["nnodes"]
    assert of_kind("Job", "train")["spec"]["successPolicy"] == {"rules": [{"succeededCount": nodes}]}
