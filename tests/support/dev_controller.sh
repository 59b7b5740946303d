# Starts `slotkeeper dev` until the calling script exits. Source this file from the repository root.
# Sets `url`, `controller` (the process ID) and `work` (a temporary directory).

work=$(mktemp -d)
"${CARGO_TARGET_DIR:-target}/debug/slotkeeper" dev --driver cache --data-dir "$work/dev" --listen 127.0.0.1:0 \
  >"$work/out" 2>"$work/log" &
controller=$!
trap 'kill "$controller" 2>/dev/null || true; wait "$controller" 2>/dev/null || true; rm -rf "$work"' EXIT

url=
for _ in $(seq 1200); do
  url=$(grep -oE 'http://127\.0\.0\.1:[0-9]+' "$work/out" | head -n 1 || true)
  [ -n "$url" ] && curl -fsS -o /dev/null "$url/v1/clusters/default" 2>/dev/null && break
  kill -0 "$controller" 2>/dev/null || { cat "$work/log" >&2; exit 1; }
  sleep 0.05
done
[ -n "$url" ] || { echo "the controller printed no URL" >&2; cat "$work/log" >&2; exit 1; }
# The tests invent their servers.
"${CARGO_TARGET_DIR:-target}/debug/slotkeeper" cluster set default --probe off --yes --endpoint "$url" >/dev/null
