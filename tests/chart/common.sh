# Runs in an empty directory, inside the test's own namespaces. KELSON names the binary, and PATH has helm, kubectl and jq.
set -euo pipefail

TESTS=$(dirname "${BASH_SOURCE[0]}")
DIST=$TESTS/../../crates/cli/dist
CHART=${CHART:-$DIST/helm/kelson}
export HOME=$PWD

fail() { echo "failed: $1"; tail -n 20 ./*.log; exit 1; }

eventually() {
  local deadline=$((SECONDS + 90))
  until "$@" &>last-attempt.log; do
    ((SECONDS < deadline)) || fail "$*"
    sleep 0.1
  done
}

ip link set lo up
