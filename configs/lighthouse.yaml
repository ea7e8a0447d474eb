# Lighthouse settings and their defaults: procguard-lighthouse --config configs/lighthouse.yaml
# Flags (--min-replicas 2) override environment variables (PROCGUARD_LIGHTHOUSE_MIN_REPLICAS=2), which
# override this file.
#
# Paths here are relative to this file and may use ~, ${NAME}, and ${NAME:-default}. Paths in flags are
# relative to the current directory.

# --- Network ---

# IP address to listen on, optionally with a port ("[::1]:29510"). Use 0.0.0.0 or "::" for all interfaces.
# Default 127.0.0.1.
bind: 127.0.0.1

# TCP port for trainers (PROCGUARD_LIGHTHOUSE=host:29510). Failure notifications use the next port. 0 picks
# free ports. Default 29510.
port: 29510

# Directory created by `procguard keys new`. Enables authentication and encryption
# (docs/deployment/security.md). Default null: no authentication.
keys: null

# Allow a non-loopback address without authentication. Use only on a trusted network. Default false.
insecure: false

# --- Quorum ---

# Minimum number of replica groups in a quorum. A job can require more. Default 1.
min_replicas: 1

# How long a quorum waits for live replicas that have not requested to join (milliseconds). Default 60000.
join_timeout_ms: 60000

# How long replicas keep training in their last quorum while the lighthouse is unreachable (milliseconds). A
# joining replica may wait this long if all others disappear, so keep it below the trainers' quorum timeout
# (10 minutes). 0 requests a quorum before every step. Default 45000.
standing_lease_ms: 45000

# --- Detection of lost hosts, partitions, and suspended processes (exits are detected immediately) ---

# Time between heartbeats (milliseconds), sent to trainers when they connect. With thousands of ranks, a
# longer interval reduces the lighthouse's CPU usage. Default 100.
heartbeat_interval_ms: 100

# Heartbeat timeout for replicas with a monitor process (milliseconds). At least 3 intervals. Default 1000.
heartbeat_timeout_ms: 1000

# Heartbeat timeout for replicas with a heartbeat thread, which the GIL can delay (milliseconds). At least
# heartbeat_timeout_ms. Default 5000.
thread_heartbeat_timeout_ms: 5000

# Time allowed to reconnect (milliseconds). Less than heartbeat_timeout_ms. Default 300.
disconnect_grace_ms: 300

# --- Gray failures (docs/guides/gray-failures.md) ---

# Report a job as stalled after this long without a committed step (milliseconds). Default 0: learned from the
# job's step times.
stall_timeout_ms: 0

# Quarantine a replica after it caused this many failed steps. 0 disables quarantine. Default 3.
quarantine_after: 3

# Wait before a quarantined replica's first probe (milliseconds). Doubles after each failed probe.
# Default 2000.
quarantine_backoff_ms: 2000

# Number of failed probes after which a replica exits with code 94. Default 5.
quarantine_probes: 5

# Quarantine stragglers if the job would be faster without them. Default false.
evict_stragglers: false

# URL to which failures, stalls and quarantines are posted as JSON. Default null: none.
webhook_url: null

# --- State, dashboard, and logging ---

# Stores the lighthouse's start counter. Each lighthouse needs its own. Default null: under the user's state
# directory.
state_dir: null

# TCP port for the dashboard and HTTP API (docs/reference/guard.md). Requires pip install '.[web]'.
# Default 0: disabled.
http_port: 0

# IP address for the dashboard and HTTP API. Other machines need the token that is logged at startup.
# Default 127.0.0.1.
http_host: 127.0.0.1

# text or json (one object per line). Default text.
log_format: text

# debug, info, warning or error, in any case. Default info.
log_level: info
