"""A fault-tolerant ``Accelerator``, built on ProcGuard's ``prepare`` function.

A script's usual lines reach this class as follows::

    model, optimizer, loader = accelerator.prepare(...)   # _join, once it has all three
    for batch in loader:                                  # begin_step, which may _heal from a peer
        accelerator.backward(loss)                        # hooks average the gradients over the replicas
        optimizer.step()                                  # commit_step, and no update if that fails

The loader's ``sampler`` assigns each step's batches. Once the script has received the last of them
(``has_all_batches``), the loader sets ``sync_gradients``.

One elected replica writes checkpoints and logs. The others keep each requested write pending until the next
commit, so that ``_writer.flush`` can run it if the writer has failed.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial, wraps
from pathlib import Path
from typing import Any, Literal

import accelerate
from accelerate.utils import DistributedType
from torch import nn

from procguard.adapters.accelerate import checkpoints
from procguard.adapters.accelerate.optimizer import CommittingOptimizer, CommittingScheduler
from procguard.adapters.accelerate.schedule_counts import guess_schedule_counts
from procguard.adapters.accelerate.seeding import last_seed, reseed_rank
from procguard.adapters.accelerate.train_loader import Rates, TrainLoader
from procguard.adapters.patching import replaced
from procguard.adapters.torch import ElasticSampler, PreparedModel, TrainingManager, prepare
from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.model.whole_tensors import is_sharded, loading_whole, saving_whole
from procguard.adapters.torch.replicas.data.generator_order import generator_seed
from procguard.adapters.torch.replicas.gradients.kept_gradients import KeptGradients
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.torch.replicas.setup.options import SetupOptions
from procguard.adapters.torch.replicas.trainers.checkpoint_directory import is_complete, resume_from, staged
from procguard.adapters.torch.replicas.trainers.checkpoint_writer import CheckpointWriter
from procguard.adapters.torch.replicas.wrappers.prepared import unknown_parameter_error
from procguard.client.writer_election import WriterElection
from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.system.files import exists

UNSUPPORTED = (DistributedType.DEEPSPEED, DistributedType.MEGATRON_LM, DistributedType.XLA)
REGISTERED_OBJECTS_KEY = "registered objects"

_log = logging.getLogger(__name__)


class Accelerator(accelerate.Accelerator):
    """A fault-tolerant ``accelerate.Accelerator``. Each replica is one process, or one ``torchrun`` job.

    The first ``DataLoader`` passed to ``prepare`` is the training data. The replica joins the job after you
    have prepared the training data, a model and an optimizer. ``num_processes``, ``gather`` and
    ``wait_for_everyone`` refer to the ranks of this replica.

    Args:
        *args: Passed to ``accelerate.Accelerator``.
        min_replica_size: The minimum number of replicas required to commit a step.
        replicas: The expected number of replicas, which determines ``len()`` of the training loader.
            None stands for the number that the launcher started.
        global_batch_size: Samples per step over all replicas, regardless of how many are alive. It replaces
            ``gradient_accumulation_steps``.
        seed_micro_batches: Seed the random number generators for each batch, so that dropout does not depend
            on which rank computes it.
        loader: Additional data arguments of ProcGuard's ``prepare`` function, such as ``shuffle_buffer``.
        manager: Additional ``Manager`` arguments, such as ``timeout`` or ``check_state_every``.
        checkpoint_dir: A directory for built-in checkpoints and automatic resume, as in ProcGuard's
            ``prepare`` function. Pass the other checkpoint arguments, such as ``checkpoint_every``, in
            ``manager``.
        schedule_counts: What the length of an LR schedule counts: "steps" for ``steps * num_processes``, or
            "batches" for a length taken from the unprepared loader. With 3 replicas of 2 ranks, a step
            advances the schedule 2 times with "steps", and 6 times with "batches". While a replica is
            missing, those 6 become 4, unless ``global_batch_size`` is set. The default is "batches" if
            ``replicas`` is above 1, the scheduler is prepared before the replica joins the job, and its
            length is unreadable or fits whole epochs of the unprepared loader. Otherwise it is "steps".
        **kwargs: Passed to ``accelerate.Accelerator``.

    Attributes:
        step_failed: Whether the last ``optimizer.step()`` failed to commit. A failed step is retried.

    Raises:
        UsageError: The configuration is not supported.
    """

    def __init__(
        self,
        *args: Any,
        min_replica_size: int = 1,
        replicas: int | None = 1,
        global_batch_size: int | None = None,
        seed_micro_batches: bool = False,
        loader: dict[str, Any] | None = None,
        manager: dict[str, Any] | None = None,
        checkpoint_dir: str | os.PathLike[str] | None = None,
        schedule_counts: Literal["steps", "batches"] | None = None,
        **kwargs: Any,
    ) -> None:
        if schedule_counts not in (None, "steps", "batches"):
            raise UsageError(f"schedule_counts is {schedule_counts!r}; use 'steps' or 'batches'")
        if replicas is None:
            replicas = TrainerSettings.read().num_replica_groups or 1
        if replicas < 1:
            raise UsageError(f"replicas is {replicas}; it must be at least 1")
        self._replicas = replicas
        self._schedule_counts = schedule_counts
        self._options: dict[str, Any] = {"global_batch_size": global_batch_size}
        self._options |= {"seed_micro_batches": seed_micro_batches} | (loader or {})
        self._options |= {"min_replica_size": min_replica_size, "checkpoint_dir": checkpoint_dir}
        self._options |= manager or {}
        self._setup = SetupOptions.parse(self._options)
        self._modules: list[Any] = []
        self._prepared_optimizers: list[Any] = []
        self._prepared_schedulers: list[Any] = []
        self._registered_objects: list[Any] = []
        self._pending_states: dict[str, list[Any]] | None = {}
        """Checkpointed state dicts of objects that are not prepared yet. None once training has begun."""
        self._train_loader: TrainLoader | None = None
        self._gradients = KeptGradients()
        self._manager: TrainingManager | None = None
        self._reducer: PreparedModel
        """Averages the gradients through its hooks. The script keeps calling its own model."""
        self._writer: CheckpointWriter
        self._is_writer = True
        self._has_ended = False
        self.step_failed = False
        super().__init__(*args, **kwargs)
        if self.distributed_type in UNSUPPORTED:
            raise UsageError(f"{self.distributed_type.value} is not supported; use DDP or FSDP2")
        if self.split_batches:
            raise UsageError(
                "split_batches=True is not supported; use global_batch_size to fix the batch size"
            )

    @property
    def manager(self) -> TrainingManager:
        if self._manager is None:
            raise UsageError(
                "this replica has not joined the job; pass a model, optimizer and DataLoader to prepare()"
            )
        return self._manager

    @property
    def is_catching_up(self) -> bool:
        """Whether the script's loop is in an epoch that the job has already completed, as after a restart."""
        return self._train_loader is not None and self._train_loader.is_catching_up

    @property
    def replicas_in_step(self) -> int:
        """The number of replicas to count when advancing the LR scheduler.

        Normally, these are the replicas that contributed batches to the last step. With
        ``global_batch_size``, all steps have the same size, so the value is always ``replicas``.
        """
        is_fixed = self._setup.global_batch_size is not None
        return self._replicas if is_fixed else max(1, self.manager.num_participants())

    @property
    def _loader(self) -> TrainLoader:
        assert self.manager is not None and self._train_loader is not None
        return self._train_loader

    # --- prepare --------------------------------------------------------------------------------------

    def prepare(self, *args: Any, **kwargs: Any) -> Any:
        result = super().prepare(*args, **kwargs)
        for prepared in result if len(args) > 1 else [result]:
            if isinstance(prepared, nn.Module) and prepared not in self._modules:
                self._modules.append(prepared)  # FSDP2 bypasses prepare_model
        self._join()
        return result

    def prepare_model(
        self,
        model: Any,
        device_placement: Any = None,
        evaluation_mode: bool = False,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        # A sharded model already averages gradients over the ranks, so Accelerate must not add DDP.
        if is_sharded(model):
            device_placement = False
            evaluation_mode = True
        model = super().prepare_model(model, device_placement, evaluation_mode, *args, **kwargs)
        if model not in self._modules:
            self._modules.append(model)
        return model

    def prepare_optimizer(self, *args: Any, **kwargs: Any) -> Any:
        return self._swap_class(
            super().prepare_optimizer(*args, **kwargs), CommittingOptimizer, self._prepared_optimizers
        )

    def prepare_scheduler(self, *args: Any, **kwargs: Any) -> Any:
        scheduler = super().prepare_scheduler(*args, **kwargs)
        is_new = scheduler not in self._prepared_schedulers
        self._swap_class(scheduler, CommittingScheduler, self._prepared_schedulers)
        if is_new and self._manager is not None:
            self._choose_scheduler_pace(scheduler)
        return scheduler

    def _choose_scheduler_pace(self, scheduler: CommittingScheduler) -> None:
        """Decide whether a scheduler advances once per step, or once per replica of the step."""
        if scheduler.step_with_optimizer:
            assert self._train_loader is not None
            counts = self._schedule_counts or guess_schedule_counts(
                scheduler,
                batches=self._train_loader.unprepared_length,
                accumulation=self.gradient_accumulation_steps,
                replicas=self._replicas,
                has_joined=self._manager is not None,
            )
            scheduler.repeat_per_replica = counts == "batches"

    def prepare_data_loader(
        self, data_loader: Any, device_placement: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        if self._train_loader is not None:
            return super().prepare_data_loader(data_loader, device_placement, *args, **kwargs)
        moves = self.device_placement if device_placement is None else device_placement
        self._train_loader = TrainLoader(self, data_loader, self._replicas, moves, self._read_rates)
        return self._train_loader

    def _read_rates(self) -> Rates:
        groups = [group for optimizer in self._prepared_optimizers for group in optimizer.param_groups]
        positions = [
            getattr(scheduler.scheduler, "last_epoch", None) for scheduler in self._prepared_schedulers
        ]
        return Rates(positions, [float(group.get("lr") or 0) for group in groups])

    def register_for_checkpointing(self, *objects: Any, **kwargs: Any) -> Any:
        """Include objects in ``save_state`` and in the state that a restarted replica loads from a peer."""
        result = super().register_for_checkpointing(*objects, **kwargs)
        self._registered_objects += objects
        self._load_pending_states()
        return result

    def _swap_class(self, wrapper: Any, new_class: type, prepared: list[Any]) -> Any:
        """Change the class of ``wrapper`` in place, because Accelerate already holds a reference to it."""
        if wrapper not in prepared:
            wrapper.__class__ = new_class
            wrapper.accelerator = self
            prepared.append(wrapper)
            self._load_pending_states()
        return wrapper

    def _parameters(self) -> list[Any]:
        return [
            parameter
            for optimizer in self._prepared_optimizers
            for group in optimizer.param_groups
            for parameter in group["params"]
        ]

    def _join(self) -> None:
        """Join the job, unless this replica has joined or still lacks a model, an optimizer or a loader."""
        optimized = set(map(id, self._parameters()))
        trained = [module for module in self._modules if optimized & set(map(id, module.parameters()))]
        if self._manager is not None or self._train_loader is None or not trained:
            return
        parts = self.gradient_accumulation_steps
        self._setup.check_accumulation("gradient_accumulation_steps", parts)
        for scheduler in self._prepared_schedulers:
            self._choose_scheduler_pace(scheduler)
        # The first of these decides the sample order: ``loader={"seed": ...}``, ``data_seed``, the loader's
        # generator (a seed of None), and the script's last ``set_seed``.
        seed = self.dataloader_config.data_seed
        if seed is None and generator_seed(self._train_loader.source) is None:
            seed = last_seed.value
        options: dict[str, Any] = {"seed": seed} | self._options
        # ``commit_step`` commits for all optimizers, so the wrapped optimizer is not needed.
        manager, self._reducer, _, elastic = prepare(
            trained[0] if len(trained) == 1 else nn.ModuleList(trained),
            self._prepared_optimizers[0].optimizer,
            self._train_loader.source,
            batches_per_step=parts,
            **options,
        )
        self._manager = manager
        self._train_loader.connect(elastic, self._registered_state)
        if options["seed"] is None and isinstance(elastic.sampler, ElasticSampler):
            # A job that an earlier release began must keep its order, which came from ``set_seed``.
            elastic.sampler.fall_back_to(last_seed.value)
        loop_of(manager).has_scaler = self.scaler is not None
        # ``register_state_dict_fn`` immediately passes any checkpointed state to the given load function, so
        # register ``_resume`` first. Then replace it with ``_heal``, which loads a peer's state.
        manager.register_state_dict_fn("accelerator", self._resume, self._healing_state)
        manager.register_state_dict_fn("accelerator", self._heal, self._healing_state)
        manager.exclude_from_state_check([f"accelerator.{REGISTERED_OBJECTS_KEY}"])
        # All ranks must call ``save_state`` for a sharded model. Rank 0 can save an unsharded model alone.
        all_ranks = self.num_processes > 1 and any(map(is_sharded, self._modules))
        self._writer = CheckpointWriter(
            manager, partial(is_complete, manager), self._on_writer_election, all_ranks=all_ranks
        )

    # --- the step -------------------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Start a step unless one is in progress. The training loader calls this."""
        if self._pending_states is not None:
            self._end_resume()
        if not self.manager.is_in_step():
            self._gradients = KeptGradients()
            self._writer.flush()
        self._loader.elastic.sampler.begin()
        self._writer.elect()
        self.step_failed = False

    @contextmanager
    def accumulate(self, *models: Any) -> Iterator[None]:
        """Accumulate gradients until the step's last batch, for which ``sync_gradients`` is True."""
        syncs = self.sync_gradients or self.gradient_state.plugin_kwargs.get("sync_each_batch", False)
        with ExitStack() as stack:
            if not syncs:
                for model in models:
                    stack.enter_context(self.no_sync(model))
            yield

    def backward(self, loss: Any, *args: Any, **kwargs: Any) -> Any:
        if not self.manager.is_in_step() or self.is_catching_up:
            raise UsageError(
                "backward() was called without a batch from the training data, which is the first DataLoader "
                "passed to prepare(); prepare it before other loaders, and take new batches for each step"
            )
        sampler = self._loader.elastic.sampler
        if sampler.global_batch is None:
            return super().backward(loss, *args, **kwargs)
        # The script does not know that ``global_batch_size`` accumulates, and may clear the gradients after
        # each batch. Restore them until the step's last batch.
        kept = self._gradients
        self._gradients = KeptGradients()
        kept.restore()
        result = super().backward(loss / sampler.batches_in_step, *args, **kwargs)
        if not sampler.has_all_batches:
            self._gradients = KeptGradients(self._parameters())
        return result

    def commit_step(self) -> bool:
        """Try to commit the step, and return whether it committed. Called by ``optimizer.step()``."""
        if not self.manager.is_in_step():  # the commit was already decided for another optimizer
            return not self.step_failed
        self._check_step()
        self._writer.flush()
        self.step_failed = not self.manager.should_commit()
        if not self.step_failed:
            self._reducer.on_commit()
            self._writer.clear()
            return True
        for optimizer in self._prepared_optimizers:
            optimizer.zero_grad()
        if self.scaler is not None and self.scaler.is_enabled():
            # Reset the GradScaler without changing its scale, so that unscale_() can be called again.
            self.scaler.update(self.scaler.get_scale())
        # Scripts count steps and save under ``if accelerator.sync_gradients``, which a failed step must skip.
        self.sync_gradients = False
        return False

    def check_trigger(self, *args: Any, **kwargs: Any) -> bool:
        """Return whether any rank of any replica has called ``set_trigger``. All ranks must call this.

        If a failure interrupts the all-gather across replicas, the trigger stays set for the next call.
        """
        # Accelerate's ``check_trigger`` covers this replica's ranks, and clears the trigger.
        is_set = bool(super().check_trigger(*args, **kwargs))
        manager = self._manager
        if manager is None or self._has_ended or manager.should_stop() or not manager.steps_begun():
            return is_set
        if self.is_catching_up:  # the peers are in a later epoch and would not join the all-gather
            return False
        sampler = self._loader.elastic.sampler
        # With ``global_batch_size``, the number of batches per step differs between replicas, so the trigger
        # is gathered only after a step's last batch.
        is_aligned = sampler.global_batch is None or not manager.is_in_step() or sampler.has_all_batches
        rows = manager.gather_between_steps([is_set]) if is_aligned else None
        if any(flag for (flag,) in rows or ()):
            self.set_trigger()
        # The all-gather may have failed on only some ranks of this replica. Share the trigger among the
        # replica's ranks, so that they all return the same result.
        if super().check_trigger(*args, **kwargs):
            return True
        if is_set:
            self.set_trigger()
        return False

    def _check_step(self) -> None:
        """Raise ``UsageError`` if the update would use unaveraged gradients or an unsaved scheduler."""
        if self.manager.errored() is not None:
            return
        models = loop_of(self.manager).models
        models.before_update()
        if not self._reducer.has_reduced():
            raise UsageError(
                "optimizer.step() was called without a backward pass on the step's last batch; call "
                "accelerator.backward(loss) for every batch, with 0 * loss to skip one"
            )
        if unknown := models.not_averaged(self._parameters()):
            raise unknown_parameter_error(unknown[0])
        # PyTorch's schedulers add "initial_lr" to each parameter group.
        is_scheduled = any(
            "initial_lr" in group
            for optimizer in self._prepared_optimizers
            for group in optimizer.param_groups
        )
        if is_scheduled and not (self._prepared_schedulers or self._registered_objects):
            raise UsageError(
                "the optimizer has a learning rate scheduler that a restarted replica could not restore; "
                "pass the scheduler to prepare()"
            )

    # --- heal and resume ------------------------------------------------------------------------------

    def _registered_state(self) -> list[Any]:
        return [registered.state_dict() for registered in self._registered_objects]

    def _stateful_objects(self) -> dict[str, list[Any]]:
        """Return the objects to restore when healing or resuming.

        The model and the first optimizer are omitted, because ProcGuard's ``prepare`` registers them.
        """
        return {
            "optimizers": [optimizer.optimizer for optimizer in self._prepared_optimizers[1:]],
            "schedulers": self._prepared_schedulers,
            "scalers": [] if self.scaler is None else [self.scaler],
            REGISTERED_OBJECTS_KEY: self._registered_objects,
        }

    def _healing_state(self) -> dict[str, Any]:
        state = {
            name: list(map(held_tensors.state_of, parts)) for name, parts in self._stateful_objects().items()
        }
        return state | {"checkpoints": self.project_configuration.iteration}

    def _resume(self, state: dict[str, Any]) -> None:
        self.project_configuration.iteration = state["checkpoints"]
        self._pending_states = {name: state[name] for name in self._stateful_objects()}
        self._load_pending_states()

    def _load_pending_states(self) -> None:
        """Load checkpointed state into the objects that have been prepared or registered so far.

        This runs repeatedly, because a script may add objects after the checkpoint is read.
        """
        for name, states in (self._pending_states or {}).items():
            for index, part in enumerate(self._stateful_objects()[name][: len(states)]):
                # None marks a state that is already loaded.
                if states[index] is not None:
                    held_tensors.load_state(part, states[index])
                    states[index] = None

    def _end_resume(self) -> None:
        resumed = self._pending_states or {}
        self._pending_states = None
        for name, states in resumed.items():
            own = len(self._stateful_objects()[name])
            if len(states) != own:
                _log.warning("The checkpoint has %d %s, but this run has %d", len(states), name, own)

    def _heal(self, state: dict[str, Any]) -> None:
        for name, parts in self._stateful_objects().items():
            if len(parts) != len(state[name]):
                raise UsageError(
                    f"this replica has {len(parts)} {name}, but its peer has {len(state[name])}; prepare and "
                    "register the same objects on all replicas before the first batch"
                )
            for part, theirs in zip(parts, state[name], strict=True):
                held_tensors.load_state(part, theirs)
        self.project_configuration.iteration = state["checkpoints"]
        self._writer.on_healed()

    # --- the main process -----------------------------------------------------------------------------

    def _on_writer_election(self, replica_index: int) -> None:
        """Record whether this replica writes checkpoints and logs. It does if ``replica_index`` is 0."""
        self._is_writer = replica_index == 0

    @property
    def _is_main_replica(self) -> bool:
        if self._is_writer or self._has_ended:
            return self._is_writer
        # The writer is elected when a step begins. If it has failed since, the next replica stands in.
        return WriterElection(self.manager).is_first_alive()

    @property
    def is_main_process(self) -> bool:
        """True on rank 0 of the replica that is elected to write checkpoints and logs.

        Before the first batch, no replica is elected yet, so this is True on rank 0 of every replica.
        """
        return bool(super().is_main_process) and self._is_main_replica

    def on_main_process(self, function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **kwargs) if self.is_main_process else None

        return call

    def log(self, *args: Any, **kwargs: Any) -> Any:
        if self.is_main_process and not self.step_failed:
            return super().log(*args, **kwargs)
        return None

    def save(self, *args: Any, **kwargs: Any) -> Any:
        if self._is_main_replica:
            return super().save(*args, **kwargs)
        return None

    def end_training(self, *args: Any, **kwargs: Any) -> Any:
        """Wait for the last checkpoint and leave the job."""
        if self._manager is not None and not self._has_ended:
            for scheduler in self._prepared_schedulers:
                if not self._manager.should_stop():
                    scheduler.warn_if_unfinished()
            self._writer.finish(self._setup.timeout)
            self._has_ended = True
            # Wait for all ranks, because the first rank to leave reports the whole replica as finished.
            self.wait_for_everyone()
            self._manager.shutdown()
        return super().end_training(*args, **kwargs)

    # --- Accelerate's checkpoints ---------------------------------------------------------------------

    def save_state(
        self, output_dir: Any = None, safe_serialization: bool = True, *args: Any, **kwargs: Any
    ) -> Path:
        """Save a checkpoint. One replica writes it, and its directory appears only when it is complete."""
        config = self.project_configuration
        manager = self.manager
        if config.automatic_checkpoint_naming:
            output_dir = self._checkpoints_dir / f"checkpoint_{config.iteration}"
        elif output_dir is None:
            raise UsageError("save_state() requires output_dir unless automatic_checkpoint_naming is enabled")
        path = Path(output_dir).absolute()
        # After a restart, the script's loop skips the epochs that are already complete, and their checkpoints
        # are not saved again. However, the previous run may have exited just before saving the last completed
        # epoch, so write that one checkpoint if it is missing.
        data = self._train_loader
        if data is not None and data.is_catching_up and (exists(path) or not data.is_in_last_skipped_epoch):
            return path
        if config.automatic_checkpoint_naming and exists(path) and not is_complete(manager, path):
            raise UsageError(f"{path} belongs to another run; call load_state(), or use another project_dir")
        config.iteration += 1
        if self._writer.all_ranks or self.process_index == 0:
            write = partial(self._write, path, safe_serialization, args, kwargs)
            if not self._has_ended:
                self._writer.save(path, write)
            elif self._is_writer:
                write()
        return path

    def _write(
        self, path: Path, safe_serialization: bool, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        config = self.project_configuration
        whole = self._manually_sharded()
        all_ranks = self._writer.all_ranks
        with (
            # Accelerate must write into the staging directory, and must not count this checkpoint a second
            # time.
            replaced(config.__dict__, {"automatic_checkpoint_naming": False, "iteration": config.iteration}),
            staged(
                self.manager, self._loader.elastic, path, all_ranks=all_ranks, keep_other_files=True
            ) as directory,
            saving_whole(*whole) if whole else nullcontext(),
        ):
            super().save_state(str(directory), safe_serialization and not whole, *args, **kwargs)
        if config.automatic_checkpoint_naming and self.process_index == 0:
            checkpoints.keep_latest(path.parent, config.total_limit)

    def load_state(self, input_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Load a checkpoint, including the step and the position in the training data."""
        config = self.project_configuration
        loader = self._loader
        if input_dir is None and not config.automatic_checkpoint_naming:
            raise UsageError("load_state() requires input_dir unless automatic_checkpoint_naming is enabled")
        path = (
            checkpoints.latest(self._checkpoints_dir) if input_dir is None else Path(input_dir).expanduser()
        )
        whole = self._manually_sharded()
        with loading_whole(*whole) if whole else nullcontext():
            result = super().load_state(str(path), *args, **kwargs)
        if self._has_ended:
            return result
        if resume_from(self.manager, loader.elastic, path):
            loader.on_state_loaded()
        else:
            _log.warning("%s was not written by ProcGuard; the step count and the data start from 0", path)
        if config.automatic_checkpoint_naming and (number := checkpoints.checkpoint_number(path)) is not None:
            config.iteration = number + 1
        # The checkpoint has given all replicas the same RNG state.
        reseed_rank(self.manager.current_step())
        return result

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0, *args: Any, **kwargs: Any) -> Any:
        """Skip batches, except in the training loader, whose position ``load_state`` already restores."""
        return (
            dataloader
            if dataloader is self._train_loader
            else super().skip_first_batches(dataloader, num_batches, *args, **kwargs)
        )

    @property
    def _checkpoints_dir(self) -> Path:
        return Path(self.project_dir, "checkpoints")

    def _manually_sharded(self) -> tuple[list[Any], list[Any]] | None:
        """Return the models and optimizers if the script sharded a model without Accelerate's FSDP plugin."""
        if self.distributed_type == DistributedType.FSDP or not any(map(is_sharded, self._modules)):
            return None
        return self._modules, [optimizer.optimizer for optimizer in self._prepared_optimizers]
