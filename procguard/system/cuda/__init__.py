"""CUDA for code that runs next to a script: ``devices`` finds its GPUs, and ``threads`` uses them safely.

The hook loads this package too, so it has only relative imports, and never imports PyTorch.
"""
