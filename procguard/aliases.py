"""Keeps the import paths and names of earlier releases working.

An alias module is created on first import, when the import hook in ``procguard/__init__.py`` calls
``find_alias``. It re-exports the objects of the current modules, so ``isinstance`` checks and subclasses work
across both paths. A current module with renamed members calls ``keep_old_names``.

Every path here stays importable. Add a path only when a module that ``docs/reference/public-modules.md``
lists moves. Internal modules get no more aliases.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

_MANAGER = ("process.manager", "process.events", "process.exits")
_MONITOR = ("guard.monitoring.monitor", "process.health.events")
_RECOVERY = ("guard.recovery.handler", "guard.recovery.failures", "guard.recovery.chain")
_STATE = ("guard.recovery.state",)

ALIASES: dict[str, tuple[str, ...]] = {
    # Release b3093b4
    "messages": ("wire.messages", "wire.snapshot_messages", "wire.protocol"),
    "status": ("cli.lighthouse_status", "admin.query"),
    "supervisor": (),
    "supervisor.guard": ("guard.guard",),
    "supervisor.manager": _MANAGER,
    "supervisor.monitor": _MONITOR,
    "supervisor.recovery": _RECOVERY,
    "supervisor.state": _STATE,
    # Release 25e89d7, whose installed console scripts import ``procguard.ctrl_c``
    "ctrl_c": ("entrypoints", "system.ctrl_c"),
    # Release ddb7537c
    "adapters.torch.trainer_manager": (
        "client.writer_election",
        "adapters.torch.replicas.trainers.checkpoint_writer",
        "adapters.torch.replicas.trainers.checkpoint_directory",
        "adapters.torch.replicas.trainers.evaluation",
        "adapters.torch.replicas.setup.options",
    ),
    "adapters.torch.trainer_replica": ("adapters.torch.replicas.setup.builder",),
    "adapters.torch.verifying_manager": ("adapters.torch.replicas.manager.training_manager",),
    # Release f66c57f3
    **dict.fromkeys(("agent.diagnosis", "agent.files", "agent.hosting", "agent.narration"), ()),
    **dict.fromkeys(("agent.replicas", "agent.torch_compat", "agent.warm", "agent.watch"), ()),
    "agent.replicas.link": ("agent.link",),
    "agent.warm.spare_agent": ("agent.workers.standby",),
    "agent.warm.spare_program": ("agent.workers.standby",),
    "transport.zmq.endpoints": ("transport.zmq.lighthouse_transport", "transport.zmq.member_transport"),
    # Release 13b36b59
    "adapters.observers": (),
    "adapters.observers.choice": ("adapters.auto.mode", "snapshots.state_keys"),
    "adapters.observers.loader_tap": (
        "adapters.torch.state.data.tracker",
        "adapters.torch.state.data.workers",
    ),
    "adapters.torch.checkpointing.model_state": (
        "adapters.torch.state.model",
        "adapters.torch.state.data.tracker",
    ),
    "adapters.observers.values": ("adapters.torch.state.object_values", "adapters.torch.state.signatures"),
    "adapters.torch.checkpointing.checkpointer": (
        "adapters.torch.one_world.checkpointer",
        "adapters.torch.state.job",
    ),
    "adapters.torch.checkpointing.user_values": (
        "adapters.torch.state.values",
        "adapters.torch.replicas.manager.script_state",
    ),
    # ProcGuard 0.x
    "adapters.base": ("guard.communication.base", "transport.base"),
    "adapters.mock_adapter": ("guard.communication.mock",),
    "adapters.zmq_adapter": ("guard.communication.zmq",),
    "config.schema": ("guard.config.schema", "config.worker"),
    "core.handler": _RECOVERY,
    "core.manager": _MANAGER,
    "core.monitor": _MONITOR,
    "core.state": _STATE,
    "utils": (),
    "utils.logger": ("system.logs",),
}
"""Maps each old module path to the modules that it re-exports. Paths are relative to ``procguard``.

If several of these modules define the same name, the first one wins.
"""

_REGROUPED = {
    # Release ddb7537c
    ("system", "system.network"): "interfaces peer_ports servers webhook",
    ("adapters.torch", "adapters.torch.replicas.manager"): "resumed_state training_manager",
    ("adapters.torch", "adapters.torch.replicas.data"): (
        "batch_order batch_schedule custom_order elastic_loader elastic_sampler generator_order "
        "global_batch indexed_source micro_batches sampler shard_readers shards stream_plan stream_source "
        "worker_signals epoch_passes"
    ),
    ("adapters.torch", "adapters.torch.replicas.gradients"): (
        "backward_end bucket ddp launch_order nonfinite rank_exchange reduction running_statistics "
        "optimizer kept_gradients"
    ),
    ("adapters.torch", "adapters.torch.groups"): (
        "backends completion futures group nccl payload quorum store rank_group rank_values"
    ),
    ("adapters.torch", "adapters.torch.model"): "parallelism parameter_groups whole_tensors seeding",
    ("adapters.torch", "adapters.torch.replicas.setup"): "preparation healed_parts",
    ("adapters.torch", "adapters.torch.replicas.trainers"): "checkpoint_directory event_files change_summary",
    (
        "adapters.torch",
        "adapters.torch.replicas.verification",
    ): "final_weights state_difference duplicate_data",
    ("adapters.torch", "adapters.torch.replicas.wrappers"): "prepared prepared_step updates discovered_state",
    # Release f66c57f3
    ("adapters", "guard"): "communication",
    ("agent", "agent.checks"): "readiness",
    ("agent", "agent.discovery"): "endpoints embedded_lighthouse",
    ("agent", "agent.workers"): "preparation environment results function_call",
    ("agent", "client.rendezvous"): "standalone",
    ("agent.command_line", "agent.workers"): "devices",
    ("agent.diagnosis", "agent.hangs"): "blockages collector evidence investigator probe root_cause wording",
    ("agent.files", "agent.workers"): (
        "cleanup_program error_files event_lines launch_directory logs run_record"
    ),
    ("agent.narration", "report.console"): "replicas wording workers",
    ("agent.warm", "agent.workers"): "shared_imports standby",
    ("agent.watch", "agent.hangs"): "steps liveness timers",
    ("agent.watch", "system.network"): "health_port",
    ("cli", "guard.cli"): "check_config find_guard follow_logs guard_table guard_verbs guard_watch",
    ("config", "guard.config"): "loader worker_requirements",
    ("process", "guard.recovery"): "tasks_file",
    ("process.health", "guard.monitoring"): (
        "active_checks failure_delivery monitor monitor_settings monitored_workers process_exits reports "
        "rules url_checks watched_worker"
    ),
    # Release 13b36b59
    (
        "adapters.torch",
        "adapters.torch.replicas",
    ): "data gradients loop manager repeats setup trainers verification wrappers",
    ("adapters.observers", "adapters.torch.state"): "attributes",
    ("adapters.observers", "adapters.torch.state.data"): "position other_loaders",
    (
        "adapters.torch.checkpointing",
        "adapters.torch.replicas.manager",
    ): "manager_checkpoints manager_state resumed_state",
    ("adapters.torch.checkpointing", "adapters.torch.state"): "engines",
}
"""The modules that kept their names, by their old and their current package."""

MOVED = {
    # Release 25e89d7
    "guard.health": "process.health",
    "guard.process": "process",
    "guard.recovery.restart_policy": "process.restart_policy",
    "guard.stop_signals": "process.stop_signals",
    # Release ddb7537c
    "client.checkpoint": "client.healing",
    "launcher": "guard.remote_agent",
    "adapters.torch.checkpointing.options": "snapshots.options",
    "adapters.torch.checkpointing.writing": "snapshots.writing",
    "adapters.torch.lone_membership": "client.membership.lone_membership",
    "adapters.torch.ranks": "client.ranks",
    "adapters.torch.manager.lone_membership": "client.membership.lone_membership",
    "adapters.torch.manager.writer_election": "client.writer_election",
    "adapters.torch.groups.ranks": "client.ranks",
    # Release f66c57f3
    "admin.lease": "lighthouse.lease",
    "admin.report": "report",
    "report.journal": "report.builder",
    "report.ledger": "report.launch_state",
    "report.stand_in": "report.writer_lease",
    "remote_agent": "guard.remote_agent",
    "adapters.torch.checkpointing.spill": "adapters.torch.checkpointing.resuming.recovery",
    "agent.agent": "agent.launch",
    "agent.checks.job_link": "agent.checks.node",
    "agent.command_line.slurm_stand_in": "agent.command_line.slurm_allocation",
    "agent.commands": "process.command_runner",
    "agent.core": "agent.group.machine",
    "agent.diagnosis.motion": "agent.hangs.positions",
    "agent.failures": "agent.workers.results",
    "agent.files.console": "agent.workers.output",
    "agent.files.tee": "agent.workers.output",
    "agent.hook": "hook",
    "agent.hosting.core": "agent.discovery.hosting",
    "agent.hosting.identity": "agent.plan",
    "agent.hosting.thread": "agent.discovery.hosting_thread",
    "agent.narration.account": "report.console.launch",
    "agent.narration.facts": "report.console.events",
    "agent.narration.supervised": "report.console.groups",
    "agent.narration.witness": "agent.group.events",
    "agent.nodes": "agent.discovery.rendezvous",
    "agent.replicas.budget": "agent.group.machine",
    "agent.replicas.core": "agent.node.machine",
    "agent.replicas.group": "agent.node.group_thread",
    "agent.replicas.job": "agent.command_line.job_plan",
    "agent.replicas.layout": "agent.plan",
    "agent.replicas.reporter": "agent.node.loop",
    "agent.replicas.seat": "agent.node.launcher",
    "agent.replicas.supervisor": "agent.node.loop",
    "agent.round_calls": "agent.group.rendezvous_calls",
    "agent.store_host": "agent.workers.store_host",
    "agent.torch_compat.errors": "agent.torch_errors",
    "agent.torch_compat.plugins": "agent.workers.torch_plugins",
    "agent.torch_compat.rendezvous": "agent.discovery.torch_rendezvous",
    "agent.warm.packages": "agent.workers.safe_packages",
    "agent.warm.plan": "agent.workers.preload_plan",
    "agent.watch.standstill": "agent.hangs.limit",
    "agent.watch.step_watch": "agent.hangs.detector",
    "agent.watch.stuck_workers": "agent.hangs.timers",
    "agent.worker_hook": "agent.workers.hook",
    "agent.worker_monitor": "agent.group.monitor",
    "agent.worker_runner": "agent.group.runner",
    "client.membership.connect": "client.membership.membership",
    "client.step.peer_check": "client.step.formation",
    "config.guard": "guard.config.schema",
    "guard.remote.api": "guard.remote.launchers",
    "lighthouse.roster": "lighthouse.node_list",
    "process.remote_messages": "guard.remote.messages",
    "wire.roster_messages": "wire.node_list_messages",
    # Release 13b36b59
    "adapters.observers.ddp_state": "adapters.torch.state.ddp",
    "adapters.observers.for_lightning": "adapters.torch.one_world.lightning",
    "adapters.observers.for_transformers": "adapters.torch.one_world.transformers",
    "adapters.observers.training": "adapters.torch.one_world.trainer_session",
    "adapters.torch.checkpointing.generators": "adapters.torch.state.rng",
    "client.healing.tensor_sums": "arrays.device_sums",
    "lighthouse.leases": "lighthouse.heartbeats",
    "adapters.torch.checkpointing.consolidation": "adapters.torch.checkpointing.resuming.recovery",
    "adapters.torch.checkpointing.restoration": "adapters.torch.checkpointing.resuming.mirror_transfer",
    **{
        f"{old}.{module}": f"{new}.{module}"
        for (old, new), modules in _REGROUPED.items()
        for module in modules.split()
    },
}
"""Maps the old path of a module or package to its current path. A package entry covers all its modules."""

RENAMED = {
    "messages": {"Killed": "OperatorAnswer", "KillResult": "OperatorResult"},
    "ctrl_c": {"as_ever": "restore_default", "Working": "Interruptible"},
    "adapters.torch.verifying_manager": {"VerifyingManager": "TrainingManager"},
    "cli.guard_table": {"Snapshot": "StatusJson"},
    "config.schema": {"Broken": "Violation"},
    "guard.process.exits": {"killed_late": "with_timeout_note"},
    "guard.process.log_file": {"LogFile.settle": "reconcile"},
    "guard.process.pid_file": {"PidFile.withdraw": "remove_temp_file"},
    "guard.health.monitor_settings": {"checked_config": "validate_config"},
    "guard.health.notify_socket": {
        "UnclaimedDatagrams": "UnmatchedDatagrams",
        "UnmatchedDatagrams.claim": "pop_matching",
    },
    "guard.health.reports": {"machine": "host_load_and_memory", "FailureReports.listed": "latest_summaries"},
    "guard.health.rules": {"HealthTable.due": "next_deadline", "WorkerHealth.due": "next_deadline"},
    "guard.health.url_checks": {"ask": "check_health", "checked_url": "parse_health_url"},
    "guard.stop_signals": {"Terminal.look": "poll"},
    "utils.logger": {"written_log": "log_output"},
    "adapters.torch.checkpointing.consolidation": {"Consolidation": "SnapshotRecovery"},
    "adapters.torch.checkpointing.spill": {"Consolidation": "SnapshotRecovery"},
    "adapters.torch.checkpointing.restoration": {"restore": "transfer_mirrors"},
    "adapters.observers.choice": {"ObserverChoice": "ModeChoice", "LOOP_KEY": "OLD_LOOP_KEY"},
    "adapters.observers.for_lightning": {"observe": "follow"},
    "adapters.observers.for_transformers": {"observe": "follow"},
    "adapters.observers.loader_tap": {
        "Tap": "LoaderTracker",
        "tap_of": "tracker_of",
        "attributes_of": "loader_attributes",
    },
    "adapters.observers.training": {"ObservedTraining": "TrainerSession"},
    "adapters.observers.values": {"NotPlain": "Unrestorable", "encode": "encoded", "decode": "decoded"},
    "adapters.torch.checkpointing.model_state": {"fingerprint": "sample_checksum"},
    # Modules that still have their path
    "adapters.torch.replicas.loop": {
        "Share": "Contribution",
        "share_of": "contribution_of",
        "lacks_step": "backward_must_start_step",
    },
    "report.journal": {"Journal": "RecordBuilder"},
    "report.ledger": {"Ledger": "LaunchState"},
    "report.stand_in": {"StandIn": "WriterLease"},
    "agent.command_line.slurm_stand_in": {"StandIn": "Allocation"},
    "agent.launch": {"LocalElasticAgent.told_to_all": "failure_message"},
    "client.step.replica": {"Replica.hears_of_peers": "receives_peer_failures"},
    "guard.recovery.state": {"StateManager.update_if_kept": "update_if_saved"},
    "adapters.torchft.manager_client": {"ManagerClient.take_seat": "register_rank"},
    "adapters.torch.replicas.data.batch_schedule": {"BatchSchedule.give_back": "rewind_step"},
    "adapters.torch.replicas.gradients.ddp": {
        "DistributedDataParallel.step_counted": "on_commit",
        "DistributedDataParallel.trained": "requires_grad_flags",
        "DistributedDataParallel.train_those": "set_requires_grad_flags",
    },
}
"""For each module path, maps old class, function and method names to the current ones."""


def keep_old_names(module_name: str) -> None:
    """Add the names that ``RENAMED`` lists for a module. Call this at the end of that module."""
    module = sys.modules[module_name]
    for old, new in RENAMED.get(module_name.removeprefix("procguard."), {}).items():
        class_name, _, name = old.rpartition(".")
        if class_name:
            _link_methods(getattr(module, class_name), name, new)
        else:
            setattr(module, name, getattr(module, new))


def reexport(module_name: str, targets: tuple[str, ...]) -> None:
    """Add the public names of ``targets`` to a module, and then its old names."""
    for target in reversed(targets):
        contents = vars(import_module(f"procguard.{target}"))
        vars(sys.modules[module_name]).update(
            {key: value for key, value in contents.items() if key[0] != "_"}
        )
    keep_old_names(module_name)


def _link_methods(base: Any, old: str, new: str) -> None:
    """Give a method two names, so that a subclass that overrides either one overrides both."""

    def link(cls: type) -> None:
        members = next(vars(base) for base in cls.__mro__ if old in vars(base) or new in vars(base))
        if old not in members:
            setattr(cls, old, _with_old_arguments(old, members[new]))
        elif new not in members:
            setattr(cls, new, members[old])

    def init_subclass(cls: Any, /, **arguments: Any) -> None:
        (earlier.__get__(None, cls) if earlier else super(base, cls).__init_subclass__)(**arguments)
        link(cls)

    earlier = vars(base).get("__init_subclass__")
    base.__init_subclass__ = classmethod(init_subclass)
    link(base)


def _with_old_arguments(old: str, method: Any) -> Any:
    def take_seat(self: Any, group_rank: int, ends: Any = None) -> Any:
        return method(self, group_rank, ends)

    return take_seat if old == "take_seat" else method


class _AliasLoader(Loader):
    def __init__(self, targets: tuple[str, ...]) -> None:
        self._targets = targets

    def exec_module(self, module: ModuleType) -> None:
        alias = module.__name__.removeprefix("procguard.")
        if alias not in {*ALIASES, *RENAMED} and not hasattr(module, "__path__"):
            # Both paths name one module, so that setting a constant through the old path takes effect.
            sys.modules[module.__name__] = import_module(f"procguard.{self._targets[0]}")
            return
        reexport(module.__name__, self._targets)


def find_alias(name: str) -> ModuleSpec | None:
    """Return the spec for an old module path, or None if ``name`` is not one."""
    alias = name.removeprefix("procguard.")
    if alias == "sim":
        return _find_simulator(name)
    if alias in ALIASES:
        return ModuleSpec(name, _AliasLoader(ALIASES[alias]), is_package=not ALIASES[alias])
    for old, new in MOVED.items():
        target = new + alias.removeprefix(old)
        if f"{alias}.".startswith(f"{old}.") and (found := find_spec(f"procguard.{target}")):
            is_package = found.submodule_search_locations is not None
            return ModuleSpec(name, _AliasLoader((target,)), is_package=is_package)
    return None


def _find_simulator(name: str) -> ModuleSpec | None:
    """Resolve ``procguard.sim`` to ``stress.sim``, which exists only in a source checkout."""
    tools = Path(__file__).parent.parent / "stress"
    found = find_spec("stress")
    if found is None or found.origin != str(tools / "__init__.py"):
        return None
    return spec_from_file_location(name, tools / "sim" / "__init__.py")
