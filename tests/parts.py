"""The pytest plugin that divides the suite into ``make test`` and ``make test-rest``.

A test is an integration test if ``INTEGRATIONS`` lists it or it has the ``integration`` marker. Otherwise it
is slow if ``SLOW`` lists it or it has the ``slow`` marker, and else it belongs to the core. With ``--part``,
a missing dependency is a failure, so that no test is skipped everywhere. Without the option, tests skip what
is not installed.
"""

from __future__ import annotations

import re
import shutil
from fnmatch import fnmatchcase
from importlib.util import find_spec

import pytest

INTEGRATIONS = (
    # Lightning, Transformers and Accelerate
    "tests/adapters/accelerate/*",
    "tests/adapters/lightning/*",
    "tests/adapters/table/test_frameworks.py*",
    "tests/adapters/transformers/*",
    "tests/adapters/test_framework_*",
    "tests/benchmarks/test_frameworks.py*",
    "tests/compatibility/test_framework_*",
    "tests/compatibility/test_public_api.py::*adapters.accelerate*",
    "tests/compatibility/test_public_api.py::*adapters.lightning*",
    "tests/compatibility/test_public_api.py::*adapters.transformers*",
    "tests/docs/test_frameworks_guide.py*",
    # Datasets and TorchData
    "tests/adapters/torch/*::test_parquet_shards_*",
    "tests/adapters/torch/*::*_stateful_data_loader*",
    "tests/benchmarks/test_page.py::*streaming*",
    # torchft
    "tests/benchmarks/test_quorum.py::test_a_small_quorum",
    "tests/benchmarks/test_torchft_coordination.py*",
    "tests/test_torchft*",
    # The browser
    "tests/web/test_api_page.py*",
    "tests/web/test_page*",
    # Slurm and promtool
    "tests/slurm/test_jobs.py*",
    "tests/slurm/test_runner.py*",
    "tests/deploy/test_alerts.py*",
)
"""Node ID patterns of the integration tests. ``--part=core`` does not import a file whose path matches."""

SLOW = {
    "tests/adapters/torch/checkpointing/test_ranks.py": [
        "test_a_killed_job_resumes_from_a_snapshot*[]",
        "test_a_job_stopped_by_sigusr1_resumes*[]",
    ],
    "tests/adapters/torch/test_contract.py": [],
    "tests/adapters/torch/test_late_restart.py": [],
    "tests/adapters/torch/test_reference.py": [
        "test_weights_match_one_process*[ddp-2-True-*]",
        "test_with_a_fixed_global_batch_size_weights_match*[plain-1-5-*]",
    ],
    "tests/adapters/torch/test_scripts.py": ["test_all_replicas_raise_if_their_final_weights_differ*"],
    "tests/adapters/torchelastic/test_torchrun.py": [
        "test_a_worker_failure_restarts_all_nodes*",
        "test_a_fatal_worker_failure_closes*",
    ],
    "tests/agent/diagnosis/test_faults.py": [],
    "tests/agent/diagnosis/test_hook.py": [
        "test_the_hook_uses_owner_only*",
        "test_one_warning_is_printed_if*",
        "test_blocking_store_and_work_calls*",
        "test_a_logged_exception_is_marked*",
        "test_a_rank_with_only_unnamed*",
    ],
    "tests/agent/diagnosis/test_two_nodes.py": ["test_both_nodes_report_the_rank*[0]"],
    "tests/agent/replicas/test_supervisor.py": ["test_only_the_failed_group_restarts*"],
    "tests/agent/replicas/test_training.py": [],
    "tests/agent/test_false_hangs.py": [
        "test_a_hang_is_detected_after_the_worker_replaces_itself*",
        "test_an_idle_node_does_not*",
    ],
    "tests/agent/test_like_torchrun.py": [],
    "tests/agent/test_nodes.py": [
        "test_a_failure_on_one_node_restarts*",
        "test_workers_restart_with_the_new_world_size*",
    ],
    "tests/agent/test_run.py": [
        "test_workers_get_their_ranks*",
        "test_a_worker_failure_restarts_all_workers*",
        "test_sigterm_stops_all_workers*",
    ],
    "tests/agent/test_torch_compat.py": [
        "test_the_default_logs_specs_plugin*",
        "test_with_torch_rendezvous_a_finished*",
    ],
    "tests/agent/test_torchrun_command_lines.py": [],
    "tests/agent/test_worker_resources.py": ["test_a_restarted_worker_can_recreate*"],
    "tests/agent/warm/test_spares.py": ["test_a_spares_first_workers*"],
    "tests/agent/warm/test_warm_restart.py": [
        "test_killing_the_agent_also_kills_the_standby*",
        "test_the_preload_option_rejects_invalid*",
        "test_the_preload_plan_omits_the*",
    ],
    "tests/benchmarks/document/test_measure.py": [],
    "tests/benchmarks/test_heal.py": ["test_the_checksum_is_equal_for*"],
    "tests/benchmarks/test_ingest.py": [],
    "tests/benchmarks/test_state_check.py": [],
    "tests/chaos/*": [],
    "tests/client/membership/test_listener_hosts.py": [
        "test_each_listener_process_is_isolated*",
        "test_starting_a_listener_process_raises*",
        "test_the_listeners_sys_path_keeps*",
        "test_the_process_tag_in_the*",
        "test_a_listener_thread_registers_and*",
    ],
    "tests/client/membership/test_process_watch.py": [
        "test_the_watcher_wakes_through_the*[SIGKILL]",
        "test_a_process_that_is_still*",
        "test_an_exit_status_that_procfs*",
        "test_without_robust_mutexes_the_pidfd*",
        "test_a_denied_memfd_or_pidfd*",
        "test_watched_process_close_is_idempotent*",
        "test_a_waitpid_status_is_decoded*",
    ],
    "tests/client/rendezvous/test_lighthouse_rendezvous.py": ["test_killing_a_node_cancels_the_round*"],
    "tests/compatibility/test_mixed_releases.py": ["test_upgrading_or_downgrading*[ddb7537c-current]"],
    "tests/compatibility/test_released_examples.py": [],
    "tests/compatibility/test_stored_files.py": [
        "test_guard_state_file_of_an*",
        "test_lighthouse_increments_the_start_counter*",
        "test_config_files_shipped_with_an*",
    ],
    "tests/demo/test_command.py": [
        "test_all_replicas_finish_with_equal_weights*",
        "test_missing_dependencies_are_reported_with*",
        "test_invalid_flags_are_rejected*",
    ],
    "tests/deploy/test_pods.py": [],
    "tests/docs/test_custom_loop_guide.py": [],
    "tests/docs/test_quickstart.py": [],
    "tests/docs/test_scripts_survive_a_kill.py": [
        "test_script_from_the_docs*[README-0]",
        "test_every_script_in_the_examples*",
    ],
    "tests/fuzz/test_live.py": [
        "test_the_fuzzer_generates_varied_invalid_handshakes*",
        "test_the_fuzzer_generates_varied_invalid_traffic*",
        "test_zmtp_frames_use_a_one*",
        "test_a_real_zeromq_publisher_accepts*",
    ],
    "tests/guard/test_depends_on.py": ["test_shutdown_waits_for_a_worker*"],
    "tests/guard/test_guard.py": [
        "test_one_workers_crash_restarts_all_workers*",
        "test_a_worker_that_stops_sending_heartbeats*",
    ],
    "tests/guard/test_reload.py": ["test_reload_starts_new_stops_removed*"],
    "tests/remote_agent/test_launcher.py": ["test_agent_executes_stop_start*"],
    "tests/remote_agent/test_remote_workers_guide.py": ["test_startup_script_checks_for_every*"],
    "tests/remote_agent/test_with_guard.py": [],
    "tests/lighthouse/test_cli.py": [
        "test_the_lighthouse_logs_its_address*",
        "test_every_config_key_has_a*",
        "test_help_does_not_list_the*",
    ],
    "tests/lighthouse/test_page_process.py": ["test_the_dashboard_shows_the_lighthouse_state*"],
    "tests/process/test_adoption.py": [
        "test_running_workers_are_adopted*",
        "test_closing_with_stop_false_leaves*",
        "test_killed_reaper_is_restarted_and*",
    ],
    "tests/sim/test_divergence.py": [],
    "tests/sim/test_fleet.py": [
        "test_run_without_faults_commits_training*",
        "test_member_that_hangs_temporarily_is*",
        "test_crash_of_a_member_is*",
        "test_crash_of_a_members_monitor*",
        "test_member_suspended_by_sigstop_is*",
    ],
    "tests/sim/test_gray.py": [],
    "tests/sim/test_jobs.py": ["test_a_job_whose_ranks_are*"],
    "tests/sim/test_main.py": ["test_invalid_value_for_the_members*"],
    "tests/sim/test_mutants.py": ["test_text_that_a_mutant_replaces*", "test_there_are_at_least_twenty*"],
    "tests/sim/test_rounds.py": [],
    "tests/test_ddp_proactive.py": [],
    "tests/test_forks.py": [],
    "tests/test_gray_failures.py": [
        "test_a_replica_with_nan_gradients*",
        "test_the_reachability_check_reports_only*",
    ],
    "tests/test_healing.py": ["test_a_failed_state_transfer_is_retried*[cut off]"],
    "tests/test_job_with_keys.py": [
        "test_a_job_with_keys_keeps_training*",
        "test_only_an_operator_can_drain*",
    ],
    "tests/test_lighthouse_protocol.py": ["test_trainers_join_form_a_quorum*"],
    "tests/test_process_faults.py": [
        "test_a_trainer_killed_mid_step*",
        "test_trainers_survive_a_lighthouse_restart*",
    ],
    "tests/test_replica_groups.py": ["test_when_one_rank_is_killed*[1-9-*]"],
    "tests/test_standing_quorum.py": ["test_peers_lose_no_step_when_a_replica_leaves*"],
    "tests/test_step_memory.py": [],
    "tests/test_stop.py": [],
    "tests/test_stop_during_save.py": [],
}
"""Files whose tests are slow, each with the exceptions that stay in the core.

The exceptions are the quick tests, and one with real processes for each feature. ``*`` is the only wildcard.
"""

PARTS = {
    "core": {"core"},
    "slow": {"slow"},
    "integrations": {"integration"},
    "rest": {"slow", "integration"},
    "all": {"core", "slow", "integration"},
}
"""The kinds of tests that each value of ``--part`` selects."""

PACKAGES = (
    *("accelerate", "datasets", "lightning", "tensorboard", "torch", "torchdata", "torchft", "transformers"),
    *("jsonargparse", "peft", "sentence_transformers", "trl"),
    "obstore",
)
MISSING_PACKAGE = re.compile(r"could not import|pip install")
"""Matches the reason of a skip for a missing Python package."""


def is_integration(node_id: str) -> bool:
    return any(fnmatchcase(node_id, pattern) for pattern in INTEGRATIONS)


def matches(name: str, pattern: str) -> bool:
    return fnmatchcase(name, pattern.replace("[", "[[]"))


def core_tests_of(path: str) -> list[str]:
    """Return the patterns of the tests that ``SLOW`` leaves to the core in this file."""
    return next((names for pattern, names in SLOW.items() if matches(path, pattern)), ["*"])


def kind_of(item: pytest.Item) -> str:
    if is_integration(item.nodeid) or item.get_closest_marker("integration"):
        return "integration"
    kept = any(matches(item.name, name) for name in core_tests_of(item.nodeid.partition("::")[0]))
    return "core" if kept and not item.get_closest_marker("slow") else "slow"


def missing_dependencies() -> list[str]:
    """Return what the integration tests need and this machine lacks."""
    from nemesis.bucket import minio
    from tests.slurm import cluster
    from tests.web import browser

    problems = [f"{name} is not installed" for name in PACKAGES if find_spec(name) is None]
    if not shutil.which("promtool"):
        problems.append("promtool is not installed (Debian: prometheus)")
    return [*problems, *filter(None, (browser.missing(), cluster.missing(), minio.missing()))]


def pytest_addoption(parser):
    parser.addoption(
        "--part",
        choices=list(PARTS),
        help="Run this part of the suite, and fail if one of its dependencies is missing.",
    )


def pytest_sessionstart(session):
    option = session.config.option
    runs_integrations = "integration" in PARTS.get(option.part, ()) and not option.collectonly
    if (
        runs_integrations
        and not hasattr(session.config, "workerinput")
        and (problems := missing_dependencies())
    ):
        raise pytest.UsageError("cannot run the integration tests:\n  " + "\n  ".join(problems))


def pytest_ignore_collect(collection_path, config):
    if config.option.part == "core" and collection_path.is_relative_to(config.rootpath):
        path = str(collection_path.relative_to(config.rootpath))
        return is_integration(path) or not core_tests_of(path) or None
    return None


def pytest_collection_modifyitems(config, items):
    if config.option.part is None:
        return
    selected, deselected = [], []
    for item in items:
        (selected if kind_of(item) in PARTS[config.option.part] else deselected).append(item)
    items[:] = selected
    config.hook.pytest_deselected(items=deselected)


def fail_on_missing_package(report, config):
    if config.option.part and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2]
        if MISSING_PACKAGE.search(reason):
            report.outcome = "failed"
            report.longrepr = f"{reason}\nMark a test that needs more than PyTorch as `integration`."
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    return fail_on_missing_package((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return fail_on_missing_package((yield), collector.config)
