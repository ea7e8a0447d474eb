"""The programs that the benchmark runs, each as ``SCRIPT PLAN``, with the timeline in its working directory.

They import PyTorch inside ``main``, so that the timeline has their start before their imports.
"""
