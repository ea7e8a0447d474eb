"""The scenarios, in the order in which they start: the most important and the longest come first.

A comment such as "pytorch #126544" names the public report that a scenario reproduces.
"""

from __future__ import annotations

from tests.cuda import tables
from tests.gpu.plan import SHORT_TIMEOUT_S
from tests.gpu.standalone import Standalone
from tests.gpu.table_cases import TableCases
from tests.gpu.training import LIGHTNING, REPLICA, TRAINER, Training

CONTRACT = "tests/adapters/torch/test_contract.py"
LONG_S = 280
PROGRESS_TIMEOUT_S = 10
CERTAIN_DEADLOCK_S = 20
"""The evidence must stay the same for 15 seconds."""
EARLY_STEP = 10
REPLICA_FAULT_STEP = 20
DEVICE_ASSERT = "device-side assert"

CORE = {
    "trainer-bf16": Training(script=TRAINER, features="bf16 loader"),
    "ddp-kill": Training(features="bf16 loader", ranks=2),
    "fsdp-kill": Training(features="fsdp every-step", ranks=2),
    # dion #108, pytorch #106802: a captured optimizer holds the addresses of its state and rate.
    "graph": Training(features="graph"),
    "own-rate": Training(features="own-rate"),
    # pytorch #104697: cuDNN has a dropout state of its own.
    "lstm-healthy": Training(features="lstm every-step", fault=""),
    "reduce-overhead": Training(features="bf16 compile reduce-overhead every-step", limit_s=LONG_S),
    "trainer-compile": Training(script=TRAINER, features="bf16 compile", limit_s=LONG_S),
    "rehearse-trainer": Training(
        script=TRAINER, features="bf16 noisy", fault="", options=("--rehearse",), limit_s=LONG_S
    ),
    "replicas-kill": Training(script=REPLICA, features="fused", replicas=2, fault_step=REPLICA_FAULT_STEP),
    # flash-linear-attention #947: a kernel never returns.
    "ddp-spin": Training(
        features="bf16 loader",
        ranks=2,
        fault="spin",
        options=(f"--progress-timeout={PROGRESS_TIMEOUT_S}",),
        is_warm=False,
        detection_s=PROGRESS_TIMEOUT_S,
        blames=1,
    ),
    "lighthouse-freeze-proactive": Standalone(fault="freeze", is_proactive=True),
    # pytorch #126544: a device-side assert breaks the CUDA context.
    "ddp-assert": Training(
        features="bf16 loader", ranks=2, fault="assert", blames=1, says_on_gpu=DEVICE_ASSERT
    ),
    "lstm-kill": Training(features="lstm every-step", may_differ=True),
    "node-lost": Training(features="fsdp every-step", fault="node", nodes=2, spares=1),
    "lightning-fp16": Training(script=LIGHTNING, features="fp16"),
    "lighthouse-freeze-passive": Standalone(fault="freeze", is_proactive=False),
    "preempt": Training(features="fsdp every-step", fault="preempt", ranks=2, is_warm=False),
}

LONG = {
    "compiled-optimizer": Training(features="compiled-optimizer every-step", limit_s=LONG_S),
    "rehearse-loop": Training(
        features="conv benchmark bf16 noisy loader", fault="", options=("--rehearse",), limit_s=LONG_S
    ),
    # pytorch #189121: autotuning chooses other kernels in each process, which is no lost state.
    "autotune": Training(
        features="conv bf16 compile noisy",
        variables={"TORCHINDUCTOR_MAX_AUTOTUNE_POINTWISE": "1", "TORCHINDUCTOR_FORCE_DISABLE_CACHES": "1"},
        limit_s=LONG_S,
    ),
    # triton #8923: only newer releases of Triton recover from a truncated file in their cache.
    "truncated-cache": Training(
        features="conv compile noisy",
        fault="truncated-cache",
        options=("--max-restarts=1",),
        may_fail="JSONDecodeError",
        limit_s=LONG_S,
    ),
    "table-contract": TableCases(path=CONTRACT, selection="nccl", tiny_selection="gloo and not CUDA"),
    "table-contract-gloo": TableCases(
        path=CONTRACT, selection="CUDA and later", tiny_selection="later and gloo and not CUDA"
    ),
    "table-kill": TableCases(path=tables.SCENARIOS, selection="killed_rank and checkpointer"),
    "table-patterns": TableCases(
        path=tables.PATTERNS,
        selection="survives_two_stops and with_checkpointer",
    ),
    "table-deadlocks": TableCases(path=tables.DEADLOCKS, selection="metric_on_one_rank or cycle-barrier"),
    "replicas-two-ranks": Training(
        script=REPLICA,
        features="fused",
        replicas=2,
        ranks=2,
        fault_step=REPLICA_FAULT_STEP,
        variables={"NCCL_LAUNCH_ORDER_IMPLICIT": "1"},
    ),
    "trainer-two-nodes": Training(script=TRAINER, features="bf16", nodes=2),
}

FAULTS = {
    "ddp-collective": Training(
        features="bf16 loader",
        ranks=2,
        fault="collective",
        is_warm=False,
        detection_s=CERTAIN_DEADLOCK_S,
        says="rank 1",
    ),
    "ddp-freeze": Training(
        features="bf16 loader",
        ranks=2,
        fault="freeze",
        is_warm=False,
        detection_s=CERTAIN_DEADLOCK_S,
        blames=1,
    ),
    # flash-linear-attention #947: the host spins in loss.item(), which must not count as busy.
    "spin": Training(
        features="short-timeout",
        fault="spin-and-read",
        is_warm=False,
        # After its warning, the launcher watches the stacks for as long again.
        detection_s=2 * SHORT_TIMEOUT_S,
    ),
    "replicas-freeze": Training(
        script=REPLICA, features="fused", replicas=2, fault="freeze", fault_step=REPLICA_FAULT_STEP
    ),
    "lighthouse-kill-proactive": Standalone(fault="kill", is_proactive=True),
    "lighthouse-kill-passive": Standalone(fault="kill", is_proactive=False),
    # pytorch #126544: the assert comes once, in every attempt, or during a snapshot's copy.
    "assert": Training(fault="assert", blames=0, says_on_gpu=DEVICE_ASSERT),
    "assert-always": Training(
        fault="assert-always",
        options=("--max-restarts=1",),
        is_warm=False,
        must_fail=True,
        blames=0,
        says_on_gpu=DEVICE_ASSERT,
    ),
    "assert-during-copy": Training(
        features="large fused every-step", fault="assert", blames=0, says_on_gpu=DEVICE_ASSERT
    ),
    "oom": Training(fault="oom", blames=0, says="out of memory"),
    # Megatron-LM #3684: a stuck, forked loader worker keeps a dead rank's GPU memory.
    "stuck-loader": Training(features="fp16 fused loader", fault="stuck-loader"),
}

FRAMEWORKS = {
    "trainer-fp16": Training(script=TRAINER, features="fp16 accumulate"),
    "trainer-lora": Training(script=TRAINER, features="bf16 lora recompute", fault="exception", blames=0),
    # transformers #34053: the optimizer has no state yet, because the scaler has skipped every step.
    "trainer-skipped-steps": Training(script=TRAINER, features="fp16 high-scale", fault_step=EARLY_STEP),
    "trainer-noisy": Training(script=TRAINER, features="bf16 noisy"),
    "lightning-noisy": Training(script=LIGHTNING, features="conv noisy"),
    "table-long-kernel": TableCases(path=tables.STANDSTILLS, selection="long_kernel_on_one_rank"),
    "table-nan": TableCases(path=tables.NAN, selection="transient_nan and 3"),
}

# pytorch #128208, #124133: each of these also compares the devices of the optimizer's state with torchrun's.
STATE = {
    # Megatron-LM #3558: a job that just fits must not need more memory after a resume.
    "just-fits": Training(features="large fused", extra_mib=128),
    # pytorch #110779: another thread's call invalidates the capture of a graph.
    "capture-during-copy": Training(features="large fused every-step capture", fault=""),
    # pytorch #104801, #83973: the allocator's settings, or is_available(), before a warm fork.
    "early-settings": Training(features="early-settings"),
    # checkpoint-engine #67: pinning fails, or a buffer is pinned again.
    "pinning-fails": Training(features="pinning-fails every-step", says_on_gpu="could not pin"),
    "pinned-again": Training(features="growing every-step"),
    # NeMo RL #3312: the model moves to the CPU and back between steps.
    "offload": Training(features="offload every-step"),
    # pytorch #45053: cudnn.benchmark chooses other kernels in each process.
    "conv-benchmark": Training(features="conv benchmark bf16 noisy loader"),
    "skipped-steps": Training(features="fp16 high-scale every-step", fault_step=EARLY_STEP),
    "ema-fused": Training(features="bf16 fused ema generator every-step"),
    "fp16-fused": Training(features="fp16 fused loader"),
    "fp16-loader": Training(features="fp16 loader every-step"),
    "default-device": Training(features="default-device"),
    "expandable": Training(
        features="bf16 fused", variables={"PYTORCH_ALLOC_CONF": "expandable_segments:True"}
    ),
}

# If a scenario above has other weights, these show whether the resume, ProcGuard or PyTorch is the cause.
CONTROLS = {
    "reduce-overhead-healthy": Training(
        features="bf16 compile reduce-overhead every-step", fault="", limit_s=LONG_S
    ),
    "reduce-overhead-control": Training(
        features="bf16 compile reduce-overhead", fault="", is_control=True, limit_s=LONG_S
    ),
    "fsdp-kill-control": Training(
        features="fsdp",
        ranks=2,
        is_control=True,
        # With another rendezvous or a shared store, new workers would find the addresses of the old ones.
        options=("--max-restarts=1", "--standalone", "--local-addr=127.0.0.1"),
        variables={"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"},
    ),
    "graph-healthy": Training(features="graph", fault=""),
    "graph-control": Training(features="graph", fault="", is_control=True),
    "lstm-control": Training(features="lstm", fault="", is_control=True),
}

SCENARIOS = CORE | LONG | FAULTS | FRAMEWORKS | STATE | CONTROLS
