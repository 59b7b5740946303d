#!/usr/bin/env bash
# Compares topology GET over TLS with nginx serving the same body and certificate. Target: 0.8 of nginx's throughput.
#
# Usage: benches/tls_nginx.sh BINARY    (needs nginx, wrk, curl and taskset)
#
# Both servers share the first CPU and wrk uses the last. Samples alternate so that background load affects both.
set -euo pipefail
binary=$(realpath "${1:?usage: $0 BINARY}")
rounds=${ROUNDS:-7} duration=${DURATION:-2s} port=${PORT:-17443}
cpus=$(awk '/^Cpus_allowed_list/ { print $2 }' /proc/self/status)
server_cpu=${cpus%%[,-]*} client_cpu=${cpus##*[,-]}
PATH=$PATH:/usr/sbin
for program in nginx wrk curl taskset; do
  command -v $program >/dev/null || { echo "error: $program is not installed" >&2; exit 1; }
done
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT
cd "$work"
umask 077

"$binary" init --certs-only --dir . >/dev/null
token=sk_first_$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')
echo "$token" >token
cat >nginx.conf <<EOF
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
  access_log off;
  keepalive_requests 100000000;
  open_file_cache max=16;
  default_type application/json;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  server {
    listen 127.0.0.1:$((port + 1)) ssl;
    ssl_protocols TLSv1.3;
    ssl_certificate server.pem;
    ssl_certificate_key server.key;
    root www;
  }
}
EOF
taskset -c "$server_cpu" nginx -p "$work" -c "$work/nginx.conf" -e stderr &
taskset -c "$server_cpu" "$binary" serve --data-dir data --listen "127.0.0.1:$port" --log-level error \
  --tls-cert-file server.pem --tls-key-file server.key --initial-admin-token-file token &
slotkeeper=https://127.0.0.1:$port nginx=https://127.0.0.1:$((port + 1))

request() { curl -fs --noproxy '*' --cacert ca.pem -H "Authorization: Bearer $token" "$@"; }
get() { request --retry 30 --retry-delay 1 --retry-all-errors "$@"; }
throughput() {
  taskset -c "$client_cpu" wrk -t1 -c16 -d"$duration" -H "Authorization: Bearer $token" "$1" >wrk.txt
  if grep -E 'Non-2xx|Socket errors' wrk.txt >&2; then return 1; fi
  awk '/^Requests\/sec/ { print $2 }' wrk.txt
}
median() { awk "{ print $1 }" samples | sort -g | sed -n "$(((rounds + 1) / 2))p"; }

get "$slotkeeper/v1/clusters" >/dev/null
echo '| Shards | Bytes | slotkeeper, requests/s | nginx, requests/s | Median ratio (target 0.8) |'
echo '|--:|--:|--:|--:|--:|'
for shards in 3 100; do
  cluster=/v1/clusters/c$shards
  request --json '{"name": "c'$shards'", "driver": "cache", "policy": {"health": {"probe": "off"}}}' \
    "$slotkeeper/v1/clusters" >/dev/null
  for ((n = 0; n < shards; n++)); do
    printf '%040x 10.0.0.%d:7000@17000 %smaster - 0 0 1 connected %d-%d\n' "$n" $((n + 1)) \
      "$( ((n)) || echo myself,)" $((n * 16384 / shards)) $(((n + 1) * 16384 / shards - 1))
  done | request -H 'Content-Type: text/plain' --data-binary @- "$slotkeeper$cluster/adopt" >/dev/null
  path=$cluster/topology
  get --create-dirs -o "www$path" "$slotkeeper$path?consistency=linearizable"
  # The warm-up also outlasts the delay before the import is published.
  throughput "$slotkeeper$path" >/dev/null
  cmp <(get "$slotkeeper$path") <(get "$nginx$path")
  for ((round = 0; round < rounds; round++)); do
    ours=$(throughput "$slotkeeper$path")
    theirs=$(throughput "$nginx$path")
    echo "$ours $theirs"
  done >samples
  printf '| %d | %d | %.0f | %.0f | %.2f |\n' "$shards" "$(wc -c <"www$path")" \
    "$(median '$1')" "$(median '$2')" "$(median '$1 / $2')"
done
