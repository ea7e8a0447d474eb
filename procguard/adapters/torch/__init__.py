"""Fault-tolerant training with PyTorch.

``prepare`` sets up a model, optimizer and data loader in one call. It is built from the other classes in this
package, which you can also combine yourself. Requires the ``torch`` extra.

Each directory imports only from those listed below it:

- ``one_world``: ``Checkpointer`` and ``--auto-prepare``, for jobs without replicas.
- ``replicas``: ``prepare()`` and everything else that needs a ``Manager``.
- ``checkpointing``: snapshots, checkpoints and resumes, for both kinds of job.
- ``state``: what a job's state is.
- ``model``, then ``groups``: inspection of models and optimizers; process groups.
- ``internals``: all private PyTorch API, garbage collector searches and stack frames.
"""

from __future__ import annotations

from procguard.adapters.requirements import explain_missing

with explain_missing(__name__, "'.[torch]'", torch="PyTorch"):
    import torch  # noqa: F401  # imported first, to give a clear error if it is missing

from procguard.adapters.torch.checkpointing.status import CheckpointStatus
from procguard.adapters.torch.groups.group import ProcessGroupGloo, ProcessGroupNCCL
from procguard.adapters.torch.one_world.checkpointer import Checkpointer
from procguard.adapters.torch.replicas.data.elastic_loader import ElasticLoader
from procguard.adapters.torch.replicas.data.elastic_sampler import ElasticSampler
from procguard.adapters.torch.replicas.data.micro_batches import MicroBatches
from procguard.adapters.torch.replicas.data.sampler import DistributedSampler
from procguard.adapters.torch.replicas.gradients.ddp import DistributedDataParallel
from procguard.adapters.torch.replicas.gradients.optimizer import Optimizer
from procguard.adapters.torch.replicas.manager.training_manager import TrainingManager
from procguard.adapters.torch.replicas.setup.preparation import prepare
from procguard.adapters.torch.replicas.wrappers.prepared import PreparedModel
from procguard.client.manager import Manager, WorldSizeMode
from procguard.client.ranks import job_rank

__all__ = [
    "CheckpointStatus",
    "Checkpointer",
    "DistributedDataParallel",
    "DistributedSampler",
    "ElasticLoader",
    "ElasticSampler",
    "Manager",
    "MicroBatches",
    "Optimizer",
    "OptimizerWrapper",
    "PreparedModel",
    "ProcessGroupGloo",
    "ProcessGroupNCCL",
    "TrainingManager",
    "WorldSizeMode",
    "job_rank",
    "prepare",
]

OptimizerWrapper = Optimizer
"""torchft's name for ``Optimizer``."""
