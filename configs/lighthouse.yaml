# The lighthouse's settings, with their defaults: procguard-lighthouse --config configs/lighthouse.yaml
# Each is also a flag (--min-replicas 2) and a variable (PROCGUARD_LIGHTHOUSE_MIN_REPLICAS=2).
# A flag goes over a variable, a variable over this file.
#
# A relative path in this file is relative to its folder; ${NAME} in a path is a variable, ${NAME:-text} the text
# where that is unset, and a leading ~ the home directory. Paths in flags are relative to the current folder.

# --- where it listens ---

# The IP address to listen on. 127.0.0.1: this machine only. 0.0.0.0 (IPv4) or "::" (IPv6): every network.
# The port may stand in it: "[::1]:29510". Default 127.0.0.1.
bind: 127.0.0.1

# TCP port that the trainers are told (PROCGUARD_LIGHTHOUSE=host:29510); notices go out on the port after it.
# 0: the kernel chooses both. Default 29510.
port: 29510

# Directory that `procguard keys new` made: only those whom it lists are let in, and all is encrypted
# (docs/deployment/security.md). Default null: nobody is asked for a key.
keys: null

# true: listen beyond this machine although nobody who connects is asked for a key; only in a network you
# trust. Default false.
insecure: false

# --- when training goes on ---

# Replica groups that a quorum needs at least (count). A job may ask for more. Default 1.
min_replicas: 1

# How long a quorum waits for replicas that are alive and have not asked to join (milliseconds).
# Default 60000.
join_timeout_ms: 60000

# How long replicas train on in their last quorum without a word from the lighthouse (milliseconds), such as while
# it is restarted. So long, too, a new replica may have to wait when all others have vanished without a trace;
# keep it below the trainers' quorum timeout (10 minutes). 0: they ask the lighthouse before each step. Default 45000.
standing_lease_ms: 45000

# --- when a replica counts as failed ---
# A process that dies is known at once, from the kernel. These are for what the kernel cannot tell: a lost
# host, a cut network, a stopped process.

# Time between two heartbeats (milliseconds). The trainers are told it when they connect. Those of 8,000 ranks cost
# the lighthouse a third of a core at 100, and less than half of that at 250. Default 100.
heartbeat_interval_ms: 100

# Silence after which a replica has failed (milliseconds), when a listener process sends its heartbeats.
# At least 3 intervals. Default 1000.
heartbeat_timeout_ms: 1000

# The same when a thread of the trainer sends them, which waits for the interpreter lock (milliseconds).
# At least heartbeat_timeout_ms. Default 5000.
thread_heartbeat_timeout_ms: 5000

# How long a replica may take to come back when its connection broke (milliseconds).
# Less than heartbeat_timeout_ms. Default 300.
disconnect_grace_ms: 300

# --- what it keeps and says ---

# Directory that remembers the number of this lighthouse's last start; each lighthouse needs its own.
# Default null: a directory under the user's state directory.
state_dir: null

# TCP port for the page and the HTTP API of docs/reference/http-api.md; 0: none. Default 0.
# Needs: pip install '.[web]' in the clone.
http_port: 0

# IP address for them: 127.0.0.1 for this machine alone; others must say the token that is logged at the start.
# Default 127.0.0.1.
http_host: 127.0.0.1

# text for people, json for machines (one object a line). Default text.
log_format: text

# debug, info, warning or error. Default info.
log_level: info
