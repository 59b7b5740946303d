# Helpers for the scripts in this directory. A script that sources this file continues in a temporary directory, with
# the built binary on its PATH. Its background jobs and that directory are removed on exit.
# The scripts must work with bash 3.2 and the BSD tools of macOS.
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/.."
root=$PWD
PATH=$(cd "${CARGO_TARGET_DIR:-target}/debug" && pwd):$PATH
work=$(mktemp -d)
cd "$work"

# The user's own settings could point the commands at a real controller.
unset ${!SLOTKEEPER_*} VALKEYCLI_AUTH
touch client.toml
export SLOTKEEPER_CLIENT_CONFIG=$work/client.toml SLOTKEEPER_STATE_DIR=$work/state
export REDISCLI_AUTH=demo-$RANDOM$RANDOM

crash() { # PID...
  { kill -9 "$@" && wait "$@"; } 2>/dev/null || true
}
trap 'crash $(jobs -p); rm -rf "$work"' EXIT

fail() {
  echo "error: $*" >&2
  exit 1
}

heading() { printf '\n\033[1m== %s\033[0m\n' "$*"; }

# Prints a command and runs it.
show() {
  echo "\$ $*"
  "$@"
}

# Runs a command and prints its output only if it fails.
quietly() {
  local output
  output=$("$@" 2>&1) || fail "'$*' failed: $output"
}

# Copies its input, but keeps only the first progress line of each quarter of a rollout.
condense_progress() {
  local line quarter previous=
  while IFS= read -r line; do
    if [[ $line =~ ^running,\ ([0-9]+)/([0-9]+)\ slots ]]; then
      quarter=$((4 * BASH_REMATCH[1] / BASH_REMATCH[2]))
      [ "$quarter" != "$previous" ] || continue
      previous=$quarter
    fi
    echo "$line"
  done
}

await() { # DESCRIPTION COMMAND...
  local deadline_seconds=$((SECONDS + 60))
  until "${@:2}" >/dev/null 2>&1; do
    if [ $SECONDS -ge $deadline_seconds ]; then
      tail -n 20 ./*.log >&2
      fail "timed out waiting for $1"
    fi
    sleep 0.1
  done
}

count_lines() { awk 'END { print NR }' "$@"; }

# Prints ports that the kernel has chosen, one per line.
free_ports() { # COUNT
  python3 -c '
import socket, sys
for listener in [socket.create_server(("127.0.0.1", 0)) for _ in range(int(sys.argv[1]))]:
    print(listener.getsockname()[1])' "$1"
}

# Starts an empty server that requires the password in REDISCLI_AUTH.
start_server() { # PORT [OPTION...]
  mkdir "$1"
  redis-server --port "$1" --bind 127.0.0.1 --dir "$1" --cluster-enabled yes --requirepass "$REDISCLI_AUTH" \
    --masterauth "$REDISCLI_AUTH" --save '' "${@:2}" >"$1.log" 2>&1 &
  # A reply on the port could come from an unrelated server.
  await "the server on port $1" grep -q 'Ready to accept connections' "$1.log"
}

# Creates a cluster from empty servers, and stores the value N under key:N for each N from 1 to KEYS.
create_cluster() { # KEYS PORT...
  local port
  printf 'replicas = 0\nnodes = [%s]\n' "$(printf '"127.0.0.1:%s", ' "${@:2}")" >cluster.toml
  quietly slotkeeper apply -f cluster.toml --yes
  seq "$1" | awk '{ printf "SET key:%d %d\r\n", $1, $1 }' >keys.txt
  for port in "${@:2}"; do
    # Each primary accepts the keys of its own slots and rejects the others.
    redis-cli -p "$port" --pipe <keys.txt >/dev/null 2>&1 || true
  done
}
