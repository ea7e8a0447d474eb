"""The built-in node checks. Read ``node`` first, then ``rules``.

A faulty driver can block or crash its caller, so the ``*_program`` modules run in subprocesses with a
deadline. Only they import NVML and PyTorch.
"""
