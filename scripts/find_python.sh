# Sourced by the start scripts, with the repository's folder in $here: sets $python to an interpreter that can run
# ProcGuard. That of .venv, or of an installed procguard; where neither can, .venv is made or completed. Set
# PYTHON=python3.15 to choose what it is made from.

can_run() {
    "$1" -c 'import importlib.util, sys; sys.exit(not all(map(importlib.util.find_spec, sys.argv[1:])))' \
        procguard click pydantic yaml zmq msgspec psutil rich fastapi uvicorn httptools prometheus_client fastapi_offline 2>/dev/null
}

find_python() {
    for python in "$here/.venv/bin/python" "$(sed -n '1s/^#!//p' "$(command -v procguard)" 2>/dev/null)"; do
        if [ -x "$python" ] && can_run "$python"; then return 0; fi
    done
    return 1
}

if ! find_python; then
    # Two that are started at once take turns.
    if command -v flock >/dev/null; then exec 9<"$here" && flock 9; fi
    if ! find_python; then
        from=${PYTHON:-python3}
        "$from" -c 'import sys; sys.exit(sys.version_info < (3, 10))' || {
            echo "ProcGuard requires Python 3.10 or newer; run PYTHON=python3.15 $0 ..." >&2
            exit 2
        }
        echo "Setting up $here/.venv (first run only, about a minute)." >&2
        python=$here/.venv/bin/python
        { [ -x "$python" ] || "$from" -m venv "$here/.venv"; } >&2
        "$python" -m pip install --quiet --disable-pip-version-check --editable "$here[web]" >&2
    fi
    exec 9<&-
fi
