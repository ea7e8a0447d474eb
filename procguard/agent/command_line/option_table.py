"""The options of ``procguard-run``: torchrun's, and some of our own. One table, for the parser and for
``--help``."""

from __future__ import annotations

from dataclasses import dataclass

from procguard.agent.command_line import values
from procguard.agent.command_line.values import Read

WORKERS, SCRIPT, NODES = "workers", "the script", "several nodes"
FAILURES, OUTPUT, UNSHOWN = "failures and the end", "output", ""


@dataclass(frozen=True, slots=True)
class Option:
    """One option.

    ``read`` None: it is a flag. ``default`` is a text, as a user would write it. ``no_use``: it is refused,
    and this is the remedy.
    """

    name: str
    group: str
    help: str = ""
    read: Read | None = None
    default: str | None = None
    metavar: str = "TEXT"
    short: str = ""
    no_use: str = ""

    @property
    def dest(self) -> str:
        """As a name in Python."""
        return self.name.replace("-", "_")

    @property
    def names(self) -> list[str]:
        """All ways to write it, but for underscores."""
        return [self.short, f"--{self.name}"] if self.short else [f"--{self.name}"]


OPTIONS = (
    Option(
        "nproc-per-node",
        WORKERS,
        "How many on this node: a number, or gpu, cpu or auto for one a device.  [default: 1]",
        values.workers_count,
        "1",
        "N",
    ),
    Option("role", WORKERS, "A name for them, shown by --tee.  [default: default]", values.text, "default"),
    Option("virtual-local-rank", WORKERS, "Each sees its own GPU only, as device 0, and LOCAL_RANK is 0."),
    Option("start-method", UNSHOWN, read=values.start_method, default="spawn"),
    Option("numa-binding", UNSHOWN, read=values.text, no_use="start the script by numactl instead"),
    Option("module", SCRIPT, "SCRIPT is a module, as for python -m.", short="-m"),
    Option("no-python", SCRIPT, "SCRIPT is a program, to be run as it is."),
    Option("run-path", SCRIPT, "Run SCRIPT by runpy.run_path; its errors are recorded without @record."),
    Option("nnodes", NODES, "How many: a number, or MIN:MAX.  [default: 1]", values.nodes, "1", "N"),
    Option("node-rank", NODES, "This node's place, from 0.  [default: 0]", values.whole(0), "0", "R"),
    Option("master-addr", NODES, "The address of node 0.", values.text, None, "HOST"),
    Option(
        "master-port",
        NODES,
        "Where rank 0 will listen.  [default: 29500; with one node, any that is free]",
        values.port,
        None,
        "PORT",
    ),
    Option(
        "from-slurm",
        NODES,
        "Under srun: take from Slurm what is not said here: --nnodes, --node-rank, --master-addr, "
        "--master-port, --rdzv-id; and pass SIGUSR1 on to the workers.",
    ),
    Option("standalone", NODES, "There is this node only, whatever else is said."),
    Option("rdzv-backend", UNSHOWN, read=values.backend, default="static"),
    Option("rdzv-endpoint", NODES, "A lighthouse, in the place of node 0.", values.text, "", "HOST:PORT"),
    Option("rdzv-id", NODES, "The job's name, alike on all its nodes.", values.text, "none", "NAME"),
    Option("rdzv-conf", UNSHOWN, read=values.pairs, default=""),
    Option("local-addr", NODES, "This node's address, as others reach it.", values.text, None, "HOST"),
    Option(
        "max-restarts",
        FAILURES,
        "How often all workers are started again after a failure.  [default: 0]",
        values.whole(0),
        "0",
        "N",
    ),
    Option(
        "stalled-restarts",
        FAILURES,
        "End the job when so many restarts in a row have brought no new step; 0: never. Workers tell their "
        "steps by report_step() or a Manager.  [default: 3]",
        values.whole(0),
        "3",
        "N",
    ),
    Option(
        "progress-timeout",
        FAILURES,
        "Start all again when no worker has told of a step for so many seconds; auto: learned from their "
        "steps.  [default: 0, never]",
        values.seconds_or_auto,
        "0",
        "S|auto",
    ),
    Option(
        "node-check",
        NODES,
        "A program to run before the workers start, each time: where it fails, this node leaves the job.",
        values.command,
        "",
        "COMMAND",
    ),
    Option(
        "node-check-timeout",
        NODES,
        "Seconds for it to end; one that takes longer is ignored.  [default: 30]",
        values.seconds,
        "30",
        "S",
    ),
    Option(
        "shutdown-timeout",
        FAILURES,
        "Seconds from the signal that ends workers to SIGKILL.  [default: 30]",
        values.seconds,
        None,
        "S",
    ),
    Option(
        "workers-stop-timeout",
        FAILURES,
        "The same before a restart.  [default: as --shutdown-timeout]",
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
        "Should this program be killed, its workers are killed too, or keep running until it is started "
        "again with the same --rdzv-id and --log-dir.  [default: kill]",
        values.one_of("kill", "keep"),
        "kill",
        "kill|keep",
    ),
    Option(
        "signals-to-handle",
        FAILURES,
        "Signals that end the run; workers get them too.  [default: SIGTERM,SIGINT,SIGHUP,SIGQUIT]",
        values.signals,
        "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
        "LIST",
    ),
    Option(
        "forward-signals",
        FAILURES,
        "Signals that workers get and that end nothing, such as SIGUSR1.",
        values.signals,
        "",
        "LIST",
    ),
    Option(
        "stop-before-end",
        FAILURES,
        "With --from-slurm: a Manager's should_stop() is true so many seconds before the time of the job is "
        "over; 0: not.  [default: 120]",
        values.seconds,
        "120",
        "S",
    ),
    Option("monitor-interval", UNSHOWN, read=values.seconds, default="0.1"),
    Option(
        "log-dir",
        OUTPUT,
        "Where to keep what workers write, in a new folder for each run.  [default: a temporary folder]",
        values.text,
        None,
        "DIR",
    ),
    Option(
        "redirects",
        OUTPUT,
        "What goes into files: 1 is stdout, 2 stderr, 3 both; or by local rank: 0:3,1:1.  [default: 0]",
        values.streams,
        "0",
        "STD",
        "-r",
    ),
    Option(
        "tee",
        OUTPUT,
        "What goes into files and to the console.  [default: 0]",
        values.streams,
        "0",
        "STD",
        "-t",
    ),
    Option(
        "local-ranks-filter", OUTPUT, "Show only these on the console, such as 0,1.", values.ranks, "", "LIST"
    ),
    Option(
        "duplicate-stdout-filters",
        OUTPUT,
        "Copy lines of --tee that hold one of these words into filtered_stdout.log.",
        values.words,
        "",
        "LIST",
    ),
    Option("duplicate-stderr-filters", OUTPUT, "The same for stderr.", values.words, "", "LIST"),
    Option(
        "event-log-handler",
        OUTPUT,
        "Events go into events.jsonl in the log folder; console: to stderr, too.",
        values.event_log,
        "null",
        "null|console",
    ),
    Option("logs-specs", UNSHOWN, read=values.text, no_use="use --log-dir, --redirects and --tee"),
)
