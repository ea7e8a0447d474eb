# A manager: a guard without workers of its own, where the launchers of other machines report.
#
#   ./start_manager.sh                                                       # here
#   ./start_worker.sh --worker-id worker1 --command "python train.py"        # in another shell
#
# Then look at http://localhost:5000. docs/guides/remote-workers.md says how to reach it from other machines, and
# configs/procguard_config.yaml explains every key.

workers: []

web:
  enabled: true
  # 0.0.0.0 lets other machines in, too; they need the token that is printed at the start.
  host: 127.0.0.1
  port: 5000

# One failure restarts all workers, as those of one job need it. For workers that have nothing to do with each other:
# recovery:
#   stop_all_on_failure: false

state:
  state_file: ../run/manager_state.json
