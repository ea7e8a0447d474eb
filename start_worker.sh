#!/bin/sh
# Runs one worker on this machine for a manager on another (docs/guides/guard.md):
#
#   ./start_worker.sh --worker-id worker1 --manager-url http://manager-host:5000 --command "python train.py"
#
# or with the variables WORKER_ID, MANAGER_URL, COMMAND, WORKING_DIR and PROCGUARD_TOKEN. --help shows the rest.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/scripts/find_python.sh"
exec "$python" -m procguard.worker_launcher "$@"
