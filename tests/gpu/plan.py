"""What the suite tells a training script, through one environment variable."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass

VARIABLE = "TEST_GPU_PLAN"
STEPS = 60
FAULT_STEP = 40
IMPORTED = "imported"
"""A timeline event: the script has imported its packages."""
DISCARDED = "discarded"
"""A timeline event: a replica's step did not commit."""

TRAINING_FEATURES = {
    "accumulate": "Gradient accumulation",
    "benchmark": "cudnn.benchmark",
    "bf16": "Autocast to bfloat16",
    "compile": "torch.compile for the model",
    "compiled-optimizer": "torch.compile for optimizer.step, with a tensor as the learning rate",
    "conv": "A convolutional model with batch norm",
    "default-device": "torch.set_default_device",
    "early-settings": "The allocator's settings and is_available(), between the script's imports",
    "ema": "A moving average of the weights",
    "fp16": "Autocast to float16, with a loss scaler",
    "fsdp": "FSDP2 with mixed precision",
    "fused": "A fused optimizer",
    "generator": "A generator on the device",
    "graph": "A CUDA graph of the whole step",
    "growing": "A state that outgrows its snapshot buffers",
    "high-scale": "A loss scale at which the first 20 steps or so are skipped",
    "large": "A state of 768 MiB, whose copy takes long enough to overlap with something",
    "loader": "A DataLoader with forked workers",
    "lora": "LoRA",
    "lstm": "A multi-layer LSTM with dropout",
    "noisy": "Nondeterministic algorithms, so that the weights cannot be compared",
    "offload": "The model moves to the CPU and back between steps",
    "own-rate": "The script writes a tensor learning rate itself",
    "recompute": "Activation checkpointing",
    "reduce-overhead": "The mode of torch.compile that uses CUDA graphs",
}
SNAPSHOT_FEATURES = {
    "capture": "A CUDA graph is captured while a snapshot is being copied",
    "every-step": "A snapshot after every step",
    "pinning-fails": "CUDA rejects the pinning of snapshot buffers",
    "short-timeout": "The Checkpointer's timeout is SHORT_TIMEOUT_S",
}
"""These do not change the weights, so a reference runs without them."""
SHORT_TIMEOUT_S = 15


@dataclass(frozen=True)
class Plan:
    """One run of a script.

    Attributes:
        directory: where the script writes its timeline and its result.
        fault: a key of ``scripts.injection.FAULTS``, or empty.
        victim: the worker that injects the fault, as ``REPLICA.RANK``.
        standbys: the number of standbys that must be ready before the fault.
        is_plain: the script runs without ProcGuard.
    """

    directory: str
    features: list[str]
    fault: str = ""
    fault_step: int = FAULT_STEP
    victim: str = "0.0"
    standbys: int = 0
    is_plain: bool = False
    is_tiny: bool = False

    def has(self, *features):
        """Return whether the plan has any of these features."""
        check_features(features)
        return any(feature in self.features for feature in features)

    def as_environment(self):
        return {VARIABLE: json.dumps(asdict(self))}

    @classmethod
    def from_environment(cls):
        return cls(**json.loads(os.environ[VARIABLE]))


def check_features(features):
    """A misspelled feature would otherwise leave a scenario that passes without testing anything."""
    unknown = set(features) - TRAINING_FEATURES.keys() - SNAPSHOT_FEATURES.keys()
    assert not unknown, f"unknown features: {sorted(unknown)}"
