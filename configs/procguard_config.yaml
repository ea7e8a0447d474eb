# Reference for every guard setting. This file runs two small workers and writes to ../run/.
#
#   procguard --config configs/procguard_config.yaml             # run the guard
#   ./start_manager.sh --config configs/procguard_config.yaml    # also serve the API on port 5000
#   procguard check-config configs/procguard_config.yaml         # validate only
#
# Only worker_id and command are required. Relative paths are relative to this file, and ~ is the home
# directory. In paths and env values, ${NAME} and ${NAME:-default} expand the guard's environment variables;
# write $${ for a literal ${. Commands are not expanded.

# --- Workers (use [] for a guard that has only remote workers) ---

workers:
  # Unique name: letters, digits, and _ . : - (not starting with . : -). No default.
  - worker_id: clock

    # A string, which is split into arguments like a shell command, or a list of arguments. No shell runs it,
    # so use sh -c '...' for pipes, globs, and variables. An executable with a slash is relative to
    # working_dir; any other is looked up in PATH. Continuation lines need backslashes only in a block
    # (command: |). No default.
    command: sh -c 'while :; do date; sleep 5; done'

    # Working directory. Default null: the guard's.
    working_dir: ..

    # Additional environment variables. Default {}.
    env:
      LC_ALL: C
      RUN_DIR: ${PWD:-/tmp}

    # One or more .env files, read at startup and on reload. Later files override earlier ones, and env
    # overrides all. Comments, export, and quotes are supported; ${NAME} is not expanded. Default [].
    env_file: []

    # File that holds the PID while the worker runs. Its directory must exist. Default null.
    pid_file: null

    # A free-form label, such as training. Only notify has an effect: the worker must send READY=1 to
    # NOTIFY_SOCKET within start_period, like a systemd service. Default process.
    worker_type: process

    # When to restart: on_failure, always (also after a successful exit), or never. Default on_failure.
    restart: on_failure

    # Maximum restarts within restart_window (count). Default 5.
    max_restarts: 5

    # Window for counting restarts (seconds). Running this long without a failure resets the count. Default
    # 300.
    restart_window: 300

    # Delay before the second restart (seconds), doubled for each further one. The first restart is immediate.
    # Default 1.
    restart_delay: 1

    # Maximum restart delay (seconds). Default 60.
    restart_delay_max: 60

    # HTTP or HTTPS URL to poll. A status from 200 to 399 is healthy. Default null: no health checks.
    health_check_url: null

    # Time between health checks (seconds). Default 5.
    health_check_interval: 5

    # Timeout per health check (seconds). Default 2.
    health_check_timeout: 2

    # Consecutive failed checks before the worker fails (count). Default 3.
    health_check_failures: 3

    # Time allowed to become ready (seconds). Failed health checks are ignored until then. Default 30.
    start_period: 30

    # Signal for a graceful stop. Default SIGTERM.
    stop_signal: SIGTERM

    # Time allowed to exit before the worker and its descendants are killed (seconds). Default 10.
    stop_timeout: 10

    # Workers that must be ready first. The wait is limited by their start_period. If one fails permanently
    # during the wait, this worker is not started. At shutdown, they are stopped after this worker. Default [].
    depends_on: []

    # Initial tasks, passed in PROCGUARD_TASKS. Each task belongs to one worker. Default [].
    tasks: [count-seconds]

    # Whether it can receive the tasks of a failed worker (recovery.task_reassignment). Default true.
    takes_tasks: true

    # File for stdout; stderr goes next to it with the extension .err. For /dev/stdout, /dev/stderr, or a
    # named pipe, the guard forwards both streams from the default files. Default null:
    # STATE_FILE.d/logs/WORKER_ID.log.
    log_file: null

    # Size-based log rotation.
    log_rotation:
      # Rotate at this size (bytes). Default 67108864, which is 64 MiB.
      max_bytes: 67108864
      # Rotated files to keep (count). Default 3.
      backups: 3

    # What happens if the guard is killed: keep (the next guard adopts the worker) or kill. Default keep.
    on_supervisor_death: keep

  - worker_id: follower
    command: [sh, -c, "while :; do echo following; sleep 5; done"]
    depends_on: [clock]

# --- Hang detection (process exits are detected immediately) ---

monitoring:
  # Time between worker heartbeats and between CPU and memory samples (seconds). Default 1.
  interval: 1

  # Time without a heartbeat before a worker that has sent one counts as hung (seconds). At least 3 intervals.
  # Default 10.
  heartbeat_timeout: 10

  # Treat a worker as hung if it is idle for heartbeat_timeout: no heartbeats, no output, and below both
  # thresholds. Disabled here because these workers mostly sleep. Default true.
  zombie_detection: false

  # Idle CPU threshold (percent of one core). Default 1.
  cpu_threshold: 1

  # Idle memory threshold (percent of system memory). Default 1.
  memory_threshold: 1

# --- Recovery ---

recovery:
  # If false, failures are only reported. Default true.
  enable_auto_recovery: true

  # Restart all workers together, as a synchronous job requires. If false, restart only the failed worker.
  # Default true.
  stop_all_on_failure: true

  # Move a failed worker's tasks to the least loaded healthy worker, and leave it stopped until an operator
  # starts it. Default false.
  task_reassignment: false

  # Timeout per recovery attempt (seconds). Default 300.
  recovery_timeout: 300

  # Attempts before a recovery fails (count). With stop_all_on_failure, the guard then stops all workers and
  # exits with code 1. Default 3.
  max_recovery_attempts: 3

# --- Communication with workers ---

communication:
  # mock: no communication. zmq: workers send heartbeats and receive commands through procguard.client.
  # lighthouse: workers are members of a lighthouse. "package.module:Class": a custom adapter, which receives
  # adapter_config as keyword arguments. Default mock.
  adapter_type: mock

  adapter_config:
    # Address to listen on (zmq) or to connect to (lighthouse). Default 127.0.0.1.
    host: 127.0.0.1

    # The first of two consecutive TCP ports. Default null: 29520 for zmq, 29510 for lighthouse.
    port_base: null

    # Timeout for a worker command (milliseconds). Default 5000.
    timeout: 5000

    # The lighthouse adapter also accepts job_id ("default") and keys (the path of a key file).

# --- State and logging ---

state:
  # Stores worker states, tasks, and recovery progress. Each guard needs its own. Default
  # procguard_state.json.
  state_file: ../run/procguard_state.json

  # Save every change. If false, save only after startup and at a graceful shutdown. Required for
  # recovery.task_reassignment. Default true.
  auto_save: true

logging:
  # DEBUG, INFO, WARNING or ERROR. Default INFO.
  level: INFO

  # The guard's own log. Reopened automatically after external rotation. Default null: stderr.
  file: null

  # text, json (one object per line), or a Python logging format such as "%(asctime)s %(message)s". Default
  # text.
  format: text

# --- HTTP API and dashboard (docs/reference/guard.md; requires pip install '.[web]') ---

web:
  # Serve the API and dashboard, and accept remote workers. --web and start_manager.sh override this. Default
  # false.
  enabled: false

  # Address to listen on. Use 0.0.0.0 to accept other machines, which need the token. Default 127.0.0.1.
  host: 127.0.0.1

  # TCP port, or 0 for any free port. Default 5000.
  port: 5000

  # API token: 16 to 200 letters, digits, or - . _ ~. Default null: PROCGUARD_TOKEN, or else a generated token
  # that is saved next to the state file and printed at startup if it is required.
  token: null

  # Accept local requests without a token. Disable on a shared machine, or behind a local proxy that does not
  # send X-Forwarded-For. Default true.
  trust_loopback: true

  # PEM certificate chain for HTTPS. Default null: plain HTTP.
  certfile: null

  # PEM private key. Default null: read from certfile.
  keyfile: null

  # Lighthouse to show on the dashboard, as host:port. Default null: the lighthouse adapter's, or else
  # PROCGUARD_LIGHTHOUSE.
  lighthouse: null
