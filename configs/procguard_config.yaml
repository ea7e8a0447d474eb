# Every setting of the guard: procguard --config configs/procguard_config.yaml
# Check a file without starting anything: procguard check-config FILE
#
# All keys but a worker's worker_id and command may be left out; then the default counts. Times are seconds,
# but for adapter_config.timeout. A relative path is relative to the folder of this file. In paths and in the
# values of env, ${NAME} is a variable of the guard's own environment, ${NAME:-text} the text where that is
# unset, and $${ a plain ${; in paths a leading ~ is the home directory. A command is left as it is.
#
# As it stands it runs two small workers anywhere, and keeps what it writes in ../run/.

# --- the workers: a list; none at all is valid (a guard for workers of other machines) ---

workers:
  # Its name, once in this file: letters, digits and _ . : - after the first. No default.
  - worker_id: clock

    # What to run: a line, which is split into words as a shell does it and not interpreted further, or a list
    # of words. A program with a slash is looked for from working_dir, any other in PATH. A long one may go on
    # in further lines, without backslashes; only in a block (command: |) do they end the lines. No default.
    command: sh -c 'while :; do date; sleep 5; done'

    # The folder it runs in. Default null: the guard's own.
    working_dir: ..

    # Variables added to the guard's own for it; all values are text. Default {}.
    env:
      LC_ALL: C
      RUN_DIR: ${PWD:-/tmp}

    # Files of NAME=value lines (a path, or a list of them) with more variables for it. What stands in env wins, and
    # then the last file. Comments, blank lines, export and quotes are as in any .env file; ${ is plain text there.
    # Read when the guard starts and at `procguard reload`. Default [].
    env_file: []

    # File that holds its process id while it runs; its folder must exist. Default null: none.
    pid_file: null

    # process, or notify: it says READY=1 on NOTIFY_SOCKET, as a service of systemd does, once it is well, and has
    # failed if it has not within start_period. Default process.
    worker_type: process

    # When it is started again: on_failure, always (a clean end too), or never. Default on_failure.
    restart: on_failure

    # How often it may be started again within restart_window (count); then it is given up. Default 5.
    max_restarts: 5

    # The window in which restarts are counted, and the time without a failure that clears the count (seconds).
    # Default 300.
    restart_window: 300

    # The first restart is at once; before the second one it waits about so long (seconds), then twice as long
    # each time. Default 1.
    restart_delay: 1

    # The longest it waits before a restart (seconds). Default 60.
    restart_delay_max: 60

    # It is well while this answers with a status of 200 to 399: http or https. Default null: not asked.
    health_check_url: null

    # Between two such questions (seconds). Default 5.
    health_check_interval: 5

    # How long an answer may take (seconds). Default 2.
    health_check_timeout: 2

    # So many questions without a good answer in a row are a failure (count). Default 3.
    health_check_failures: 3

    # How long after its start it may take to be well (seconds): until then a bad answer is no failure.
    # Default 30.
    start_period: 30

    # What it is asked to end with. Default SIGTERM.
    stop_signal: SIGTERM

    # How long it may take to end (seconds) before it is killed, with all that came of it. Default 10.
    stop_timeout: 10

    # Workers that are started before this one. Default [].
    depends_on: []

    # Tasks that it begins with; each is one worker's. It finds them in PROCGUARD_TASKS. Default [].
    tasks: [count-seconds]

    # Whether it may be given the tasks of a worker that failed (recovery.task_reassignment). Default true.
    takes_tasks: true

    # Its output. Default null: logs/WORKER_ID.log (and .err) in the folder beside the state file that is
    # called like it, with .d after the whole name: procguard_state.json.d.
    log_file: null

    # When its log begins anew.
    log_rotation:
      # At this size (bytes). Default 67108864, which is 64 MiB.
      max_bytes: 67108864
      # Older ones that are kept (count). Default 3.
      backups: 3

    # What becomes of it when the guard is killed: keep (the next guard takes it over) or kill. Default keep.
    on_supervisor_death: keep

  - worker_id: follower
    command: [sh, -c, "while :; do echo following; sleep 5; done"]
    depends_on: [clock]

# --- how they are watched ---
# The end of a process is known at once, from the kernel. These are for what the kernel cannot tell.

monitoring:
  # Between two looks at CPU and memory, and between two heartbeats of a worker (seconds). Default 1.
  interval: 1

  # Silence after which a worker that has sent heartbeats counts as hung (seconds). At least 3 intervals.
  # Default 10.
  heartbeat_timeout: 10

  # true: a worker that sends no heartbeats, writes nothing and stays below both thresholds for a whole
  # heartbeat_timeout counts as hung, too. Default true.
  # These two workers sleep for most of their time, so not here.
  zombie_detection: false

  # CPU time below which it does nothing (percent of one CPU). Default 1.
  cpu_threshold: 1

  # Memory below which it holds nothing (percent of the machine's). Default 1.
  memory_threshold: 1

# --- what is done when one fails ---

recovery:
  # false: failures are told and nothing is done. Default true.
  enable_auto_recovery: true

  # true: all workers are stopped and started again together, as a job needs whose workers wait for each
  # other. false: only the one that failed. Default true.
  stop_all_on_failure: true

  # true: its tasks go to the healthy worker with the fewest, and it stays out until an operator starts it.
  # Default false.
  task_reassignment: false

  # How long one attempt may take (seconds). Default 300.
  recovery_timeout: 300

  # Attempts before the guard gives up, stops all and ends with an exit code (count). Default 3.
  max_recovery_attempts: 3

# --- how guard and workers talk ---

communication:
  # mock: not at all; enough where workers only have to live. zmq: they send heartbeats and take commands with
  # procguard.client. lighthouse: they are members of a lighthouse. Or a class of your own:
  # "package.module:Class", made with adapter_config as keyword arguments. Default mock.
  adapter_type: mock

  adapter_config:
    # zmq: the address to listen on. lighthouse: where it is. Default 127.0.0.1.
    host: 127.0.0.1

    # A TCP port; the one after it is taken too. Default null: 29520 for zmq, 29510 for lighthouse.
    port_base: null

    # How long a worker may take for a command (milliseconds). Default 5000.
    timeout: 5000

    # For lighthouse also: job_id, the workers' job ("default"), and keys, a key file where it asks for one.

# --- what the guard remembers and says ---

state:
  # What it must know after a restart: states, tasks, a recovery that is under way. One guard a file.
  # Default procguard_state.json.
  state_file: ../run/procguard_state.json

  # true: written with each change. false: only when the guard has started all workers, and when it ends in good
  # order; one that is killed forgets all since its start. Not together with recovery.task_reassignment: true. Default true.
  auto_save: true

logging:
  # DEBUG, INFO, WARNING or ERROR. Default INFO.
  level: INFO

  # Default null: to stderr.
  file: null

  # text for people, json for machines (one object a line), or a format of Python's logging such as
  # "%(asctime)s %(message)s". Default text.
  format: text

# --- the HTTP API and the page; see docs/reference/http-api.md. Needs: pip install '.[web]' ---

web:
  # true: serve them, and let launchers of other machines report here. Default false.
  enabled: false

  # The address to listen on. 127.0.0.1 is for this machine only, 0.0.0.0 for others too, who need the token.
  # Default 127.0.0.1.
  host: 127.0.0.1

  # TCP port; 0: any that is free. Default 5000.
  port: 5000

  # What others than this machine must say: 16 to 200 letters, digits and - . _ ~. Default null: the variable
  # PROCGUARD_TOKEN or, where that is unset, one that is made, kept beside the state file and logged at the start.
  token: null

  # true: processes of this machine need no token. false: they do, too; for a machine that strangers have
  # accounts on, and for a proxy on this machine that sends no X-Forwarded-For. Default true.
  trust_loopback: true

  # For HTTPS: the certificate, with those that sign it, in PEM form. Default null: HTTP.
  certfile: null

  # Its key. Default null: it stands in certfile.
  keyfile: null

  # The lighthouse that the page shows, as host:port. Default null: the one of adapter_type lighthouse, or else
  # the variable PROCGUARD_LIGHTHOUSE.
  lighthouse: null
