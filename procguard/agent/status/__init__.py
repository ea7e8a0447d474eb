"""The launcher's side of ``procguard status`` and ``procguard drain`` with ``--checkpoint-dir``.

``collector`` keeps the facts in the job's record current, with ``checkpoints`` and ``members``.
``stop_listener`` receives an operator's request to stop the job.
"""
