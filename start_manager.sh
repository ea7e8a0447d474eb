#!/bin/sh
# Starts a guard that serves the HTTP API and the dashboard, and accepts remote workers.
set -eu

usage() {
    cat <<END
Usage: $0 [--config FILE] [--daemon] [--no-web]

Start a guard that serves the HTTP API and the dashboard on web.port (default: 5000).

  --config FILE  Guard configuration file.  [default: configs/manager.yaml]
  --daemon       Run in the background and log to logs/manager.log.
  --no-web       Serve HTTP only if the file sets web.enabled: true.
END
}

here=$(cd "$(dirname "$0")" && pwd)
config=$here/configs/manager.yaml
daemon=
web=--web
while [ $# -gt 0 ]; do
    case $1 in
        --config) [ $# -gt 1 ] || { usage >&2; exit 2; }; config=$2; shift ;;
        --config=*) config=${1#--config=} ;;
        --daemon) daemon=1 ;;
        --no-web) web= ;;
        -h | --help) usage; exit ;;
        *) echo "$0: unknown option $1" >&2; usage >&2; exit 2 ;;
    esac
    shift
done

. "$here/scripts/find_python.sh"
[ "$daemon" ] || exec "$python" -m procguard.main --config "$config" $web

is_there() { "$python" -m procguard.main status --config "$config" --timeout 1 >/dev/null 2>&1; }

if is_there; then
    echo "A guard for $config is already running; see $python -m procguard.main status." >&2
    exit 1
fi
log=logs/manager.log
mkdir -p logs
(umask 077 && touch "$log") # it may hold the token
before=$(wc -c <"$log")
setsid "$python" -m procguard.main --config "$config" $web >>"$log" 2>&1 </dev/null &
pid=$!
until is_there; do
    if ! kill -0 "$pid" 2>/dev/null; then
        tail -c "+$((before + 1))" "$log" >&2
        code=0
        wait "$pid" || code=$?
        exit "$code"
    fi
    sleep 0.2
done
tail -c "+$((before + 1))" "$log"
echo "The guard is running (pid $pid) and logging to $log. To stop it: kill $pid"
