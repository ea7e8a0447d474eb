"""Makes the script join the job (``--auto-prepare``), and warns if the launch lacks a needed option."""

from __future__ import annotations

import importlib
import os
import sys
from contextlib import suppress
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

# At run time, this package also finds the modules of ``procguard.system`` (see ``__init__``).
if TYPE_CHECKING:
    from procguard.containment import parts
    from procguard.system.after_import import after_import
else:
    from . import parts
    from .after_import import after_import

USAGE = 2
UPDATED_SUFFIX = ".updated"
TRAINER_MODULE = "procguard.client.manager"
"""A process that has not imported this module cannot have joined."""
ACCELERATE_CONFIG_VARIABLE = "PROCGUARD_ACCELERATE_CONFIG"
"""Holds the file that ``--accelerate-config`` has applied."""
NOT_JOINED = (
    "procguard-run: this replica trains without having joined the job, so the replicas are independent "
    "copies. Add --auto-prepare for a Transformers or Lightning script, or call prepare() in a training loop"
)


def auto_prepare() -> None:
    """Apply ``--auto-prepare`` in this worker.

    Exits if ProcGuard is missing, because Python would ignore an exception and run the script as it is.
    """
    try:
        importlib.import_module("procguard.adapters.auto").auto_prepare()
    except (ImportError, SyntaxError) as error:
        print(
            f"procguard-run: --auto-prepare cannot load ProcGuard in {sys.executable} ({error}). Install it "
            "for that interpreter, or set PYTHON_EXEC to one that has it.",
            file=sys.stderr,
            flush=True,
        )
        os._exit(USAGE)


def warn_at_first_independent_step() -> None:
    """Warn if this replica makes an optimizer step without having joined its job."""
    after_import("torch.optim.optimizer", _watch_optimizers)


def report_first_step(prefix: str) -> None:
    """Create a file for the launcher at the first optimizer step.

    The launcher warns if the script has not used its checkpoint directory by then.
    """
    after_import("torch.optim.optimizer", partial(_mark_first_step, f"{prefix}{UPDATED_SUFFIX}"))


@parts.WARNINGS.function()
def _mark_first_step(path: str, module: Any) -> None:
    is_marked = False

    def after_step(*_: Any) -> None:
        nonlocal is_marked
        if not (torch.compiler.is_compiling() or is_marked):
            is_marked = True
            with suppress(OSError):
                open(path, "ab").close()

    torch: Any = sys.modules["torch"]
    if torch.__version__ >= "2.3":  # has ``is_compiling``; PyTorch's version compares by number
        module.register_optimizer_step_post_hook(after_step)


@parts.WARNINGS.function()
def _watch_optimizers(module: Any) -> None:
    initialize = module.Optimizer.__init__
    has_warned = False

    def after_step(*_: Any) -> None:
        nonlocal has_warned
        if not (has_warned or sys.modules["torch"].compiler.is_compiling() or TRAINER_MODULE in sys.modules):
            has_warned = True
            print(NOT_JOINED, file=sys.stderr, flush=True)

    @wraps(initialize)
    def initialize_and_watch(optimizer: Any, *args: Any, **kwargs: Any) -> None:
        initialize(optimizer, *args, **kwargs)
        is_supported = hasattr(sys.modules.get("torch.compiler"), "is_compiling")  # from PyTorch 2.3 on
        if is_supported and TRAINER_MODULE not in sys.modules:
            optimizer.register_step_post_hook(after_step)

    module.Optimizer.__init__ = initialize_and_watch


def warn_of_ignored_accelerate_config() -> None:
    """Name Accelerate's default file once the script uses Accelerate. Many scripts only import it."""
    # Warn once per job: on the first rank of the first replica, before any restart.
    counters = ("RANK", "REPLICA_GROUP_ID", "TORCHELASTIC_RESTART_COUNT")
    if ACCELERATE_CONFIG_VARIABLE in os.environ or any(os.environ.get(name, "0") != "0" for name in counters):
        return
    cache = os.path.join(os.environ.get("XDG_CACHE_HOME", "~/.cache"), "huggingface")
    home = os.path.expanduser(os.environ.get("HF_HOME", cache))
    path = os.path.join(home, "accelerate", "default_config.yaml")
    if os.path.isfile(path):
        after_import("accelerate.state", partial(_warn_at_first_use, path))


@parts.WARNINGS.function()
def _warn_at_first_use(path: str, module: Any) -> None:
    initialize = module.AcceleratorState.__init__
    has_warned = False

    @wraps(initialize)
    def warn_and_initialize(*args: Any, **kwargs: Any) -> None:
        nonlocal has_warned
        if not has_warned:
            has_warned = True
            sys.stderr.write(
                "procguard-run: Accelerate's default configuration is not applied. To apply it, add "
                f"--accelerate-config {path}\n"
            )
        initialize(*args, **kwargs)

    module.AcceleratorState.__init__ = warn_and_initialize
