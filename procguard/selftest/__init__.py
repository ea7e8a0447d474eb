"""``procguard selftest``: compares training under ProcGuard, with injected faults, with plain PyTorch.

``command`` is the entry point, and ``storage`` measures the checkpoint directory. ``scenario`` starts each
``job`` and injects the faults. The jobs run ``trainer``, which exchanges ``records`` with the command, and
``results`` judges those. Only ``trainer``, ``frameworks`` and ``workload`` import PyTorch.
"""
