"""Black-box fault injection for ``procguard-run --replicas``. Run ``python -m stress.nemesis --help``.

``schedule`` turns a seed into a plan, ``seed`` runs it against real processes, and ``oracle`` compares what
happened with the guarantees and with ``reference``. Only the training scripts import ProcGuard.
"""
