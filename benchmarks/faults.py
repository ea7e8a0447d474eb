"""The faults of ``benchmarks.diagnosis``. Each is a plain PyTorch script that does not use ProcGuard.

``# <-`` marks the line that the diagnosis must name. Without it, only the rank is checked.
"""

from __future__ import annotations

from string import Template
from textwrap import dedent, indent
from typing import NamedTuple

MARK = "# <-"
STEPS = 12
SCRIPT = Template("""\
import atexit, ctypes, logging, multiprocessing, os, queue, re, signal, subprocess
import sys, threading, time, traceback
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import torch
import torch.distributed as dist

rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
CULPRIT, BAD_STEP, STEPS = $culprit, $bad_step, $steps
$top

def train():
$prepare
    for step in range(STEPS):
        is_faulty = (rank, step) == (CULPRIT, BAD_STEP)
        if is_faulty:
$fault
$step


def main():
$init
$body
$end


if __name__ == "__main__":
$run
""")


class Fault(NamedTuple):
    """The parts of ``SCRIPT`` that differ from a healthy job.

    Attributes:
        needs_majority: With two ranks, the evidence would fit either of them.
        may_only_warn: The progress timeout does not apply at that point, so the warning is checked.
        imports: A slow or optional module that the script imports.
    """

    fault: str = "pass"
    step: str = "dist.all_reduce(torch.ones(512))"
    prepare: str = "pass"
    top: str = ""
    init: str = 'dist.init_process_group("gloo")'
    body: str = "train()"
    end: str = "dist.destroy_process_group()"
    run: str = "main()"
    needs_majority: bool = False
    may_only_warn: bool = False
    imports: str = ""

    def script(self, culprit: int, bad_step: int) -> str:
        depths = {"top": 0, "run": 1, "prepare": 1, "init": 1, "body": 1, "end": 1, "step": 2, "fault": 3}
        parts = {
            name: indent(dedent(getattr(self, name)).strip("\n"), "    " * depth)
            for name, depth in depths.items()
        }
        return SCRIPT.substitute(parts, culprit=culprit, bad_step=bad_step, steps=STEPS)


SLEEP = "time.sleep(1000)  # <-"
RAISE = 'raise ValueError("corrupt sample")  # <-'
HOLD_GIL = "ctypes.PyDLL(None).sleep(1000)  # <-"
SHORT_TIMEOUT = 'dist.init_process_group("gloo"); dist.distributed_c10d._set_pg_timeout(timedelta(seconds=1))'
STORE = """
    store = dist.distributed_c10d._get_default_store()
    dist.barrier()
"""
PAIRS = "pair = [dist.new_group([r, r + 1]) for r in range(0, world, 2)][rank // 2]"
RING = """
    if rank != CULPRIT:
        {receive}
    if (rank + 1) % world != CULPRIT:
        dist.send(torch.ones(1), (rank + 1) % world)
    dist.barrier()
"""
DDP = Fault(
    prepare="model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))",
    step="model(torch.ones(4)).sum().backward()",
    imports="torch._dynamo",
)


def _handler(handling: str, fault: str = RAISE) -> Fault:
    return Fault(fault, body=f"try:\n    train()\nexcept Exception as error:\n{indent(handling, '    ')}")


def _function(line: str, name: str = "work") -> str:
    return f"def {name}(*_):\n    {line}"


def _loader(line: str) -> Fault:
    return Fault(
        top=f"""
            class Samples(torch.utils.data.Dataset):
                def __len__(self):
                    return STEPS

                def __getitem__(self, index):
                    if (rank, index) == (CULPRIT, BAD_STEP):
                        {line}
                    return torch.ones(512)
        """,
        prepare="batches = iter(torch.utils.data.DataLoader(Samples(), num_workers=2))",
        step="dist.all_reduce(next(batches))",
    )


def _pool(line: str) -> Fault:
    # A fork server first imports PyTorch. In a step, that would exceed the short progress timeout.
    return Fault("pool.map(work, [1])", top=_function(line), prepare="pool = multiprocessing.Pool(2)")


def _prefetcher(line: str) -> Fault:
    return Fault(
        top=f"""
            batches = queue.Queue(2)

            def prefetch():
                for index in range(STEPS):
                    if (rank, index) == (CULPRIT, BAD_STEP):
                        {line}
                    batches.put(torch.ones(512))
        """,
        prepare="threading.Thread(target=prefetch, daemon=True).start()",
        step="dist.all_reduce(batches.get())",
    )


def _background(line: str) -> Fault:
    """Run ``line`` in a background thread, next to an idle thread that must not be blamed."""
    return Fault(
        "threading.Thread(target=work, daemon=True).start(); time.sleep(0.2)",
        top=f"{_function(line)}\n{_function('time.sleep(1000)', 'idle')}",
        prepare="threading.Thread(target=idle, daemon=True).start()",
    )


def _at_exit(fault: str, top: str = _function(SLEEP)) -> Fault:
    return Fault(fault, top=top, body="train(); time.sleep(1)", may_only_warn=True)


FAULTS = {
    # Hangs
    "sleep": Fault(SLEEP),
    "spin": Fault("while True: time.sleep(0.001)  # <-"),
    "lock": Fault("lock = threading.Lock(); lock.acquire()\nlock.acquire()  # <-"),
    "simple-queue": Fault("items = queue.SimpleQueue()\nitems.get()  # <-"),
    "event-wait": Fault("threading.Event().wait()  # <-"),
    "subprocess": Fault('subprocess.Popen(["sleep", "1000"]).wait()  # <-'),
    "suspended": Fault("os.kill(os.getpid(), signal.SIGSTOP)"),
    "collective-timeout": Fault(SLEEP, init=SHORT_TIMEOUT),
    "monitored-barrier": Fault(
        SLEEP, step="dist.monitored_barrier(timeout=timedelta(seconds=1.5))", prepare="dist.barrier()"
    ),
    "before-init": Fault(
        init=f'if rank == CULPRIT:\n    {SLEEP}\ndist.init_process_group("gloo")', may_only_warn=True
    ),
    "own-timeout": Fault(
        SLEEP,
        """
            work, deadline = dist.all_reduce(torch.ones(512), async_op=True), time.time() + 1.5
            while not work.is_completed():
                if time.time() > deadline and step == BAD_STEP:
                    raise TimeoutError("the step took too long")
                time.sleep(0.01)
        """,
    ),
    "watchdog-thread": Fault(
        SLEEP,
        """
            watchdog = threading.Timer(1.8 if step == BAD_STEP else 99, lambda: os._exit(1))
            watchdog.start()
            dist.all_reduce(torch.ones(512))
            watchdog.cancel()
        """,
    ),
    "exit-in-thread": Fault(
        "threading.Timer(0.2, work).start()",
        "time.sleep(0.6 * (step == BAD_STEP and rank != CULPRIT)); dist.all_reduce(torch.ones(512))",
        top=_function("os._exit(1)  # <-"),
    ),
    "subgroup": Fault(SLEEP, "dist.all_reduce(torch.ones(1), group=pair); dist.barrier()", PAIRS),
    "ddp-hang": DDP._replace(fault=SLEEP),
    "ddp-backward-hook": DDP._replace(fault="model.module.weight.register_hook(work)", top=_function(SLEEP)),
    "hang-in-fallback-path": Fault(SLEEP, body="try:\n    open('/missing')\nexcept OSError:\n    train()"),
    "hang-after-retry": Fault(
        SLEEP, prepare="try:\n    open('/missing')\nexcept OSError:\n    logging.exception('retrying')"
    ),
    # The other ranks wait outside a collective
    "work-wait": Fault(SLEEP, "dist.all_reduce(torch.ones(1), async_op=True).wait()"),
    "irecv-wait": Fault(SLEEP, RING.format(receive="dist.irecv(torch.ones(1), (rank - 1) % world).wait()")),
    "recv": Fault(SLEEP, RING.format(receive="dist.recv(torch.ones(1), (rank - 1) % world)")),
    "store-wait": Fault(
        SLEEP, 'store.set(f"{step}", "") if rank == CULPRIT else store.wait([f"{step}"])', STORE
    ),
    "store-get": Fault(SLEEP, 'store.set(f"{step}", "") if rank == CULPRIT else store.get(f"{step}")', STORE),
    "store-poll": Fault(
        SLEEP,
        """
            store.set(f"{step}", "") if rank == CULPRIT else None
            while not store.check([f"{step}"]):
                time.sleep(0.05)
            dist.barrier()
        """,
        STORE,
    ),
    # Threads and child processes
    "gil-main": Fault(HOLD_GIL),
    "gil-thread": _background(HOLD_GIL),
    "gil-thread-regex": _background('re.match("(a+)+$", "a" * 64 + "b")  # <-'),
    "join": Fault(
        "thread = threading.Thread(target=work); thread.start(); thread.join()", top=_function(SLEEP)
    ),
    "future": Fault("ThreadPoolExecutor().submit(work).result()", top=_function(SLEEP)),
    "prefetch-hang": _prefetcher(SLEEP),
    "prefetch-raise": _prefetcher(RAISE),
    "loader-hang": _loader(SLEEP),
    "loader-gil": _loader(f"while True: {HOLD_GIL}"),
    "loader-raise": _loader(RAISE),
    "pool-hang": _pool(SLEEP),
    "pool-raise": _pool(RAISE),
    # Exceptions and crashes
    "raise": Fault(RAISE),
    "ddp-raise": DDP._replace(fault="model(torch.ones(5))  # <-"),
    "segfault": Fault("ctypes.string_at(0)  # <-"),
    "segfault-in-thread": _background("ctypes.string_at(0)  # <-"),
    "abort": Fault("os.abort()  # <-"),
    "sigkill": Fault("os.kill(os.getpid(), signal.SIGKILL)"),
    "exit-3": Fault("sys.exit(3)  # <-"),
    "wrapped": _handler(
        'if rank == CULPRIT:\n    time.sleep(0.5)\n    raise\nraise OSError("failed") from error'
    ),
    "logged": _handler("logging.exception('failed')\nsys.exit(1)"),
    "logged-slow-exit": _handler(
        "traceback.print_exc()\ndist.destroy_process_group()\ntime.sleep(99 * (rank == CULPRIT))\nexit(1)"
    ),
    "logged-return": _handler("traceback.print_exc()\nreturn 1")._replace(run="raise SystemExit(main())"),
    "logged-then-barrier": _handler("logging.exception('failed')")._replace(end="dist.barrier()"),
    "logged-message": _handler("logging.error(f'failed: {error}')\nraise SystemExit(1)"),
    "logged-hard-exit": _handler("print(error)\nos._exit(1)"),
    "swallowed": _handler(
        "dist.destroy_process_group()\ntime.sleep(99 * (rank == CULPRIT))\nraise SystemExit(1)"
    ),
    # Python reports neither the exception nor the exit, so only the rank is checked.
    "swallowed-quick-exit": _handler("raise SystemExit(1)", RAISE.removesuffix(MARK)),
    "skipped-batch": Fault(
        step=f"""
            try:
                if is_faulty:
                    {RAISE}
                dist.all_reduce(torch.ones(512))
            except ValueError:
                logging.exception("skipping a batch")
        """
    ),
    "hydra": Fault(
        RAISE,
        top="import hydra",
        run="hydra.main(version_base=None)(lambda config: main())()",
        imports="hydra",
    ),
    "finally-barrier": Fault(RAISE, body="try:\n    train()\nfinally:\n    dist.barrier()"),
    "finally-hang": Fault(RAISE, body="try:\n    train()\nfinally:\n    time.sleep(1000)"),
    "finally-timeout": Fault(
        RAISE, init=SHORT_TIMEOUT, body="try:\n    train()\nfinally:\n    dist.barrier()"
    ),
    "context-manager": Fault(
        RAISE,
        top="class Run:\n    def __enter__(self): pass\n    def __exit__(self, *_): dist.barrier()",
        body="with Run():\n    train()",
    ),
    # The ranks disagree
    "other-collective": Fault("dist.broadcast(torch.ones(4), 0)  # <-"),
    "smaller-tensor": Fault(step="dist.all_reduce(torch.ones(8 if is_faulty else 512))  # <-"),
    "larger-tensor": Fault(step="dist.all_reduce(torch.ones(4096 if is_faulty else 512))  # <-"),
    "larger-gather": Fault(
        step="""
            data = torch.ones(5 if is_faulty else 4)
            dist.all_gather([torch.empty_like(data) for _ in range(world)], data)  # <-
        """
    ),
    "wrong-group": Fault(
        "dist.all_reduce(torch.ones(512), group=other)  # <-",
        prepare="other = dist.new_group()",
        needs_majority=True,
    ),
    "extra-barrier-at-end": Fault(body="train()\nif rank == CULPRIT:\n    dist.barrier()  # <-"),
    "new-group-skipped": Fault(
        step="if step == BAD_STEP and not is_faulty:\n    dist.new_group()  # <-\ndist.barrier()"
    ),
    "new-group-extra": Fault("dist.new_group()  # <-", needs_majority=True),
    "new-subgroup-skipped": Fault(
        prepare="""
            dist.barrier()
            for first in range(0, world, 2):
                if (rank, first) != (CULPRIT, CULPRIT // 2 * 2):
                    dist.new_group([first, first + 1])  # <-
        """
    ),
    # Exits
    "exit-0": Fault("sys.exit(0)  # <-"),
    "exit-0-replaced-error": Fault(
        "sys.exit(0)  # <-",
        """
            try:
                dist.all_reduce(torch.ones(512))
                continue
            except RuntimeError:
                pass
            raise ValueError("the step failed")
        """,
    ),
    "hard-exit-0": Fault("os._exit(0)  # <-"),
    "exit-0-in-finally": Fault("sys.exit(0)  # <-", body="try:\n    train()\nfinally:\n    dist.barrier()"),
    "fewer-batches": Fault("break"),
    "leaves-group": Fault("dist.destroy_process_group()\n" + SLEEP),
    "exit-hang-atexit": _at_exit("atexit.register(work)"),
    "exit-hang-thread": _at_exit("threading.Thread(target=work).start()"),
    "exit-hang-destructor": _at_exit(
        "global writer; writer = Writer()",
        "class Writer:\n    def __del__(self, sleep=time.sleep):\n        sleep(1000)  # <-",
    ),
}
