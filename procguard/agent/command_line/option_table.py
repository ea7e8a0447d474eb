"""The options of ``procguard-run``, in one table for both the parser and ``--help``."""

from __future__ import annotations

from dataclasses import dataclass

from procguard.agent.command_line import values
from procguard.agent.command_line.values import ValueParser
from procguard.agent.workers.logs import Std
from procguard.agent.workers.safe_packages import package_patterns

COMMON = "options that most jobs need"
WORKERS = "workers"
SCRIPT = "script"
NODES = "multi-node"
FAILURES = "restarts and shutdown"
OUTPUT = "output"
HIDDEN = ""
"""The group of torchrun's options that are accepted for compatibility, but left out of ``--help``."""
MONITORING = "monitoring"


@dataclass(frozen=True, slots=True)
class Option:
    """A command-line option.

    ``parse`` converts the option's value, and is None for a flag. ``default`` is an unparsed string.
    """

    name: str
    group: str
    help: str = ""
    parse: ValueParser | None = None
    default: str | None = None
    metavar: str = "TEXT"
    short: str = ""

    @property
    def dest(self) -> str:
        return self.name.replace("-", "_")

    @property
    def names(self) -> list[str]:
        """The short and long names, such as ``-r`` and ``--redirects``."""
        return [self.short, f"--{self.name}"] if self.short else [f"--{self.name}"]


OPTIONS = (
    Option(
        "nproc-per-node",
        COMMON,
        "Number of workers on this node, or gpu, xpu, cpu, or auto for one per device.  [default: 1]",
        values.workers_count,
        "1",
        "N",
    ),
    Option("nnodes", COMMON, "Number of nodes, or a range MIN:MAX.  [default: 1]", values.nodes, "1", "N"),
    Option(
        "checkpoint-dir",
        COMMON,
        "Default checkpoint_dir of the script: a path or a bucket's URL. Nodes that share it need neither "
        "--master-addr nor --node-rank, and those beyond --nnodes wait as spares.",
        values.directory,
        None,
        "DIR",
    ),
    Option(
        "auto-prepare",
        COMMON,
        "Make the script's Transformers and Lightning trainers fault tolerant, without changes to its code.",
    ),
    Option(
        "rehearse",
        COMMON,
        "Run a shortened job with and without faults, and compare its weights and files. {out} in the "
        "script's arguments becomes a new directory for each run. Exits with 0 if they match, 1 if they "
        "differ, and 3 if the result is inconclusive.",
    ),
    Option(
        "replicas",
        COMMON,
        "Run N fault-tolerant replica groups of --nproc-per-node workers per node, and restart only a group "
        "that fails. Starts a lighthouse on --master-port (29510) unless --rdzv-endpoint or "
        "PROCGUARD_LIGHTHOUSE names one.",
        values.integer(1),
        None,
        "N",
    ),
    Option(
        "max-restarts",
        COMMON,
        "Maximum number of restarts after worker failures. With --replicas, it counts per group.  "
        "[default: 0; with --replicas, or with --checkpoint-dir once the job has a snapshot, 3 in a row that "
        "commit no step, or more as for --stalled-restarts]",
        values.integer(0),
        "0",
        "N",
    ),
    Option(
        "checkpoint-every",
        WORKERS,
        "How often to write a checkpoint, unless the script sets checkpoint_every: a number of steps, or a "
        "duration such as 90s, 1h30m or 1d.  [default: 10m]",
        values.interval,
        None,
        "INTERVAL",
    ),
    Option(
        "keep-checkpoints",
        WORKERS,
        "How many checkpoints to keep, unless the script sets keep_checkpoints.  [default: 3]",
        values.integer(1),
        None,
        "N",
    ),
    Option(
        "keep-every",
        WORKERS,
        "Also keep one checkpoint permanently in every interval, unless the script sets keep_every: a number "
        "of steps, or a duration such as 6h. `procguard checkpoints rewind` goes back to one.",
        values.interval,
        None,
        "INTERVAL",
    ),
    Option(
        "accelerate-config",
        WORKERS,
        "Apply a configuration file of `accelerate launch`: its precision, FSDP and DeepSpeed settings, and "
        "its processes and machines unless other options set them.",
        values.text,
        None,
        "FILE",
    ),
    Option(
        "seed-micro-batches",
        WORKERS,
        "With --auto-prepare and --replicas, seed dropout and augmentation by the batch, so that failures do "
        "not change the result.",
    ),
    Option(
        "role",
        WORKERS,
        "Worker role name, used in the --tee prefix.  [default: default]",
        values.text,
        "default",
    ),
    Option(
        "virtual-local-rank", WORKERS, "Make only its own GPU visible to each worker, and set LOCAL_RANK=0."
    ),
    Option("start-method", HIDDEN, parse=values.one_of("spawn", "fork", "forkserver"), default="spawn"),
    Option(
        "numa-binding",
        WORKERS,
        "Bind each worker to the CPUs near its GPU: node, socket, exclusive, or core-complex. "
        "Requires PyTorch and numactl.",
        values.one_of("node", "socket", "exclusive", "core-complex"),
        None,
        "MODE",
    ),
    Option("module", SCRIPT, "Run SCRIPT as a module, like python -m.", short="-m"),
    Option("no-python", SCRIPT, "Execute SCRIPT directly, without Python."),
    Option("run-path", SCRIPT, "Run SCRIPT with runpy.run_path and record its exceptions without @record."),
    Option("node-rank", NODES, "Rank of this node.  [default: 0]", values.integer(0), "0", "R"),
    Option("master-addr", NODES, "Address of node 0.  [default: 127.0.0.1]", values.text, None, "HOST"),
    Option(
        "master-port",
        NODES,
        "Port that rank 0 listens on.  [default: 29500, or a free port on a single node]",
        values.port,
        None,
        "PORT",
    ),
    Option(
        "from-slurm",
        NODES,
        "Under srun, use Slurm's values as defaults for --nnodes, --node-rank, --master-addr, "
        "--master-port, and --rdzv-id, and forward SIGUSR1 to the workers.",
    ),
    Option("standalone", NODES, "Run a single-node job and ignore the rendezvous options."),
    Option(
        "rdzv-backend",
        NODES,
        "static (fixed node ranks), c10d (a node on the endpoint's host coordinates the job), procguard "
        "(a separate lighthouse), or another backend registered with PyTorch.  [default: static]",
        values.text,
        "static",
        "NAME",
    ),
    Option(
        "rdzv-endpoint",
        NODES,
        "Address of a lighthouse or of the coordinating node. Overrides --master-addr and --master-port.",
        values.text,
        "",
        "HOST:PORT",
    ),
    Option("rdzv-id", NODES, "Job ID. Must be identical on all nodes.", values.text, "none", "NAME"),
    Option(
        "rdzv-conf",
        NODES,
        "Rendezvous settings, with times in seconds: join_timeout (600), last_call_timeout (30), "
        "connect_timeout (60), is_host, lighthouse_port. A silent node is evicted after "
        "keep_alive_interval (5) times keep_alive_max_attempt (3).",
        values.pairs,
        "",
        "KEY=VALUE,...",
    ),
    Option(
        "local-addr", NODES, "Address at which other nodes can reach this node.", values.text, None, "HOST"
    ),
    Option(
        "stalled-restarts",
        FAILURES,
        "Fail after N consecutive restarts without a new step (0 disables the limit). Workers report "
        "steps through report_progress(), a Checkpointer or a Manager.  [default: 3; without --replicas, "
        "also retry for as long as the job has trained, up to 15 minutes]",
        values.integer(0),
        "3",
        "N",
    ),
    Option(
        "progress-timeout",
        FAILURES,
        "Restart all workers after S seconds without a collective or, once the script has reported progress, "
        "without a report. Use auto to derive the timeout from observed step times.  "
        "[default: 0, only warn unless the script saves snapshots]",
        values.seconds_or_auto,
        "0",
        "S|auto",
    ),
    Option(
        "diagnosis",
        FAILURES,
        "Load a hook into Python workers that reports collectives, stacks and tracebacks, to name the rank "
        "that caused a hang or failure.  [default: on]",
        values.one_of("on", "off"),
        "on",
        "on|off",
    ),
    Option(
        "warm-restart",
        FAILURES,
        "Keep PyTorch and the other well-known packages that the script imports loaded in a standby process, "
        "and restart the workers from it. Your own code is always reloaded.  [default: on once a job "
        "without replicas has a snapshot, if memory is spare]",
    ),
    Option("no-warm-restart", FAILURES, "Always restart the workers as new processes."),
    Option(
        "preload",
        FAILURES,
        "Further installed packages to keep loaded, by import name. Implies --warm-restart.",
        package_patterns,
        None,
        "NAME,...",
    ),
    Option(
        "builtin-checks",
        NODES,
        "Check the GPUs and the network before each attempt. A faulty node leaves the job.  [default: on]",
        values.one_of("on", "off"),
        "on",
        "on|off",
    ),
    Option(
        "node-check",
        NODES,
        "Command to run before each attempt. If it fails, this node leaves the job.",
        values.command,
        "",
        "COMMAND",
    ),
    Option(
        "node-check-timeout",
        NODES,
        "Skip a node check with a warning if it takes longer than S seconds.  [default: 30]",
        values.seconds,
        "30",
        "S",
    ),
    Option(
        "shutdown-timeout",
        FAILURES,
        "Seconds between the stop signal and SIGKILL at shutdown.  [default: 30]",
        values.seconds,
        None,
        "S",
    ),
    Option(
        "workers-stop-timeout",
        FAILURES,
        "Seconds between SIGTERM and SIGKILL on a restart.  [default: --shutdown-timeout]",
        values.seconds,
        None,
        "S",
    ),
    Option(
        "exit-barrier-timeout",
        FAILURES,
        "Stop waiting for the other nodes S seconds after this node's workers succeed, and exit with 0 "
        "without knowing their result.  [default: wait until they finish]",
        values.seconds,
        None,
        "S",
    ),
    Option(
        "on-agent-death",
        FAILURES,
        "If procguard-run is killed, either kill its workers or keep them running until it is restarted "
        "with the same --rdzv-id and --log-dir.  [default: kill]",
        values.one_of("kill", "keep"),
        "kill",
        "kill|keep",
    ),
    Option(
        "signals-to-handle",
        FAILURES,
        "Signals that stop this node, also sent to its workers.  [default: SIGTERM,SIGINT,SIGHUP,SIGQUIT]",
        values.signals,
        "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
        "LIST",
    ),
    Option(
        "forward-signals",
        FAILURES,
        "Signals to forward to the workers without stopping the job, such as SIGUSR1.",
        values.signals,
        "",
        "LIST",
    ),
    Option(
        "stop-before-end",
        FAILURES,
        "With --from-slurm, make Manager.should_stop() return True S seconds before the job's time "
        "limit (0 disables this).  [default: 120]",
        values.seconds,
        "120",
        "S",
    ),
    Option("monitor-interval", HIDDEN, parse=values.seconds, default="0.1"),
    Option(
        "http-port",
        MONITORING,
        "Serve the job's dashboard and /metrics on this port. Requires the web extra.  "
        "[default: PROCGUARD_LIGHTHOUSE_HTTP_PORT, or 0 for none]",
        values.port,
        None,
        "PORT",
    ),
    Option(
        "http-host",
        MONITORING,
        "IP address for --http-port. Other machines need the API token.  "
        "[default: PROCGUARD_LIGHTHOUSE_HTTP_HOST, or 127.0.0.1]",
        values.ip_address,
        None,
        "ADDRESS",
    ),
    Option(
        "webhook-url",
        MONITORING,
        "Post each incident and the end of the job to this URL, as JSON that Slack accepts.  "
        "[default: PROCGUARD_LIGHTHOUSE_WEBHOOK_URL]",
        values.secret_url,
        None,
        "URL",
    ),
    Option(
        "log-dir",
        OUTPUT,
        "Log directory. Each run creates a subdirectory.  [default: a temporary directory]",
        values.text,
        None,
        "DIR",
    ),
    Option(
        "redirects",
        OUTPUT,
        "Redirect streams to files: 1 (stdout), 2 (stderr), 3 (both), or per local rank, "
        "such as 0:3,1:1.  [default: 0]",
        Std.from_str,
        "0",
        "STD",
        "-r",
    ),
    Option(
        "tee",
        OUTPUT,
        "Write streams to both files and the console. Same format as --redirects.  [default: 0]",
        Std.from_str,
        "0",
        "STD",
        "-t",
    ),
    Option(
        "local-ranks-filter",
        OUTPUT,
        "Show console output only from these local ranks, such as 0,1.",
        values.ranks,
        "",
        "LIST",
    ),
    Option(
        "duplicate-stdout-filters",
        OUTPUT,
        "Copy teed stdout lines that contain any of these strings to filtered_stdout.log.",
        values.words,
        "",
        "LIST",
    ),
    Option(
        "duplicate-stderr-filters",
        OUTPUT,
        "Copy teed stderr lines that contain any of these strings to filtered_stderr.log.",
        values.words,
        "",
        "LIST",
    ),
    Option(
        "event-log-handler",
        OUTPUT,
        "Use console to print events to stderr. They are always written to events.jsonl.",
        values.one_of("null", "console"),
        "null",
        "null|console",
    ),
    Option(
        "logs-specs",
        OUTPUT,
        "Name of a torchrun.logs_specs entry point that lays out the log files.",
        values.text,
        None,
        "NAME",
    ),
)
