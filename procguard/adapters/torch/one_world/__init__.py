"""Jobs without replicas: one ``torch.distributed`` world, which restarts as a whole after a failure.

Each front end describes its job with a ``JobState``, and tells a ``Session`` when a step has ended:

- ``checkpointer``: for a script's own loop. ``epochs`` and ``attendance`` serve one with ``loader=``.
- ``transformers``, ``lightning``: for ``--auto-prepare``. They wrap functions of the framework's loop, to
  take a snapshot just before it fetches the first batch of a step, and to return it there after a restart.
  The modules named after a framework hold all of its private names, and none imports its framework.
- ``trainer_session``, ``manager``, ``versions``, ``edits``: what those two share.
- ``transformers_loop``: the wrappers for all versions. ``transformers_single`` completes them up to
  Transformers 5.2, and ``transformers_split`` from 5.3.
- ``lightning_hooks``, ``lightning_ranks``, ``lightning_settings``, ``lightning_versions``: Lightning's
  checkpoint hooks, its choice of devices, the script's settings, and what a version must have.
- ``lightning_state``: what Lightning's own checkpoints lack.
- ``lightning_directories``, ``transformers_best_model``: keep a job's best models across restarts.
- ``placement``: chooses the directory of a trainer's call.

``session`` resumes and saves the state. ``resume_check`` and ``step_recorder`` compare a repeated step with
its first attempt, and ``cold_retry`` ends a warm attempt that differs. ``nan`` handles weights that become
NaN, and ``early_exit`` a loop that the script leaves early.
"""
