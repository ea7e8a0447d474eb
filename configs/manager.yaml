# A guard without local workers. Remote workers register through its HTTP API.
#
#   ./start_manager.sh
#   ./start_worker.sh --worker-id worker1 --command "python train.py"        # in another shell
#
# The dashboard is at http://localhost:5000. See docs/guides/guard.md for access from other machines,
# and configs/procguard_config.yaml for all settings.

workers: []

web:
  enabled: true
  # Use 0.0.0.0 to accept other machines. They need the token that is printed at startup.
  host: 127.0.0.1
  port: 5000

# By default, one failure restarts all workers. For independent workers:
# recovery:
#   stop_all_on_failure: false

state:
  state_file: ../run/manager_state.json
