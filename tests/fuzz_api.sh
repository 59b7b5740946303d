#!/usr/bin/env bash
# Fuzzes a controller with valid and invalid requests generated from its OpenAPI document. Fails on a 5xx status or a
# response that violates the document. Needs `schemathesis` on PATH, which `make test-full` installs.
set -euo pipefail
cd "$(dirname "$0")/.."

source tests/support/dev_controller.sh

# Create a cluster and a plan for the requests to refer to.
curl -fsS -o /dev/null -X POST -H 'content-type: text/plain' --data-binary @tests/fixtures/redis/01-3m3r.nodes.txt \
  "$url/v1/clusters/default/adopt"
curl -fsS -X POST -H 'content-type: application/json' \
  -d '{"add":[{"name":"new-1","address":"127.0.0.1:21003"}],"reason":"fuzzing"}' \
  "$url/v1/clusters/default/plans" >"$work/plan.json"
plan=$(python3 -c 'import json, sys; print(json.load(open(sys.argv[1]))["plan"]["id"])' "$work/plan.json")

fuzz() { # CONFIG_FILE OPTION...
  local config=$1
  shift
  schemathesis --config-file "$config" run "$url/openapi.json" --url "$url" \
    --checks not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance \
    --mode all --seed "${FUZZ_SEED:-1}" --workers 1 --request-timeout 20 --generation-database none \
    --generation-with-security-parameters false --warnings off --no-color "$@"
}

# First pass: generated identifiers, most of which do not exist.
# Long polls and event streams must end before the fuzzer's request timeout.
cat >"$work/anything.toml" <<TOML
[parameters]
wait = "100ms"
timeout = "100ms"
TOML
fuzz "$work/anything.toml" --phases examples,coverage --max-examples 5
# Second pass: an existing cluster, plan, node and shard.
cat "$work/anything.toml" - >"$work/known.toml" <<TOML
cluster = "default"
plan = "$plan"
other = "$plan"
node = "127.0.0.1:21001"
shard = "127.0.0.1:21001"
action = "a-1"
TOML
# Deletions run last, because the other requests need these resources.
fuzz "$work/known.toml" --exclude-method DELETE --phases fuzzing --max-examples "${FUZZ_EXAMPLES:-20}"
fuzz "$work/known.toml" --include-method DELETE --phases fuzzing --max-examples "${FUZZ_EXAMPLES:-20}"

kill -0 "$controller" || { echo "the controller exited during fuzzing" >&2; cat "$work/log" >&2; exit 1; }
