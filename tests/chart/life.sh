# Takes a cluster with users through each procedure of the chart's README, while a client reads from all ready pods.
source "$(dirname "$0")/kubelet.sh"

# At the usual cost, a login to a debug build on a busy machine outlasts the time limit of a command.
upgrade() { render --set 'rootPasswordSecret=root-password,extraArgs={--bcrypt-cost=4}' "$@"; }
template() { jq '.[] | select(.kind == "StatefulSet") | .spec.template' objects.json; }
run_job() {
  pod_spec Job "$1" >"$1.json"
  connect "$1"
  make_root "$1"
  inside "$1" &>"$1.log" || fail "$1"
}
delete_claim() {
  stop KILL "$1"
  umount --recursive "roots/$1"
  rm -r "roots/$1" "claims/data-$1"
}
add() {
  local pod
  launch "$@"
  for pod; do
    eventually inside etcd-0 kelson member add "$pod" "--peer-urls=https://$pod.etcd-members:2380"
    await "$pod"
  done
}

# Reads without a quorum's consent, as the user of the server certificate. Any other store lacks the key.
watch_ready_pods() {
  local address pod value
  while sleep 0.2; do
    while read -r address pod _; do
      curl --silent --fail --max-time 0.5 --output /dev/null "$address:2381/readyz" || continue
      value=$(bin/etcdctl get shop/first --print-value-only --consistency=s --command-timeout=2s "--endpoints=https://$address:2379" \
        --insecure-skip-tls-verify --cert=server.crt --key=server.key 2>/dev/null) || continue
      echo "${pod%%.*} has '$value'" >>answers
    done < <(grep etcd hosts)
  done
}

echo "The Job turns authentication on, also after an interrupted run, and may run again."
upgrade --set replicas=1
start etcd-0
inside etcd-0 kelson user add root:other
inside etcd-0 kelson role add root
run_job etcd-auth
run_job etcd-auth
inside etcd-0 kelson auth status | grep -x 'Authentication Status: true'
inside etcd-0 kelson role add reader
inside etcd-0 kelson role grant-permission reader read shop/first
inside etcd-0 kelson user add server --no-password
inside etcd-0 kelson user grant-role server reader
inside etcd-0 kelson put shop/first tea
watch_ready_pods &

echo "The cluster grows to three and five members, and shrinks to three. No pod that stays is replaced."
first=$(template)
scale() {
  upgrade --set "replicas=$1"
  [ "$(template)" = "$first" ] || fail "$1 replicas change the pod template"
}
scale 3
add etcd-1 etcd-2
eventually voters 3
scale 5
add etcd-3 etcd-4
eventually voters 5
has etcd-4 shop/first tea
for pod in etcd-4 etcd-3; do
  eventually inside etcd-0 kelson member remove "$(inside etcd-0 kelson member list | awk -F', ' -v pod=$pod '$3 == pod {print $1}')"
done
scale 3
for pod in etcd-4 etcd-3; do
  delete_claim $pod
  unset "addresses[$pod]"
done
eventually voters 3

echo "The first member, which was once alone, loses its volume and replaces itself."
delete_claim etcd-0
start etcd-0
has etcd-0 shop/first tea
eventually voters 3

echo "Two volumes are lost. The empty pods found no cluster, also while the third is down, which then goes on alone."
inside etcd-0 kelson put shop/second milk
stop TERM etcd-0
delete_claim etcd-1
delete_claim etcd-2
launch etcd-1 etcd-2
sleep 5
launch etcd-0
sleep 5
for pod in etcd-{0,1,2}; do stop TERM $pod; done
upgrade --set stopped=true,survivor=etcd-0
run_job etcd-0-recover
delete_claim etcd-1
delete_claim etcd-2
upgrade
start etcd-0
add etcd-1 etcd-2
eventually voters 3
has etcd-2 shop/second milk

echo "Deleted keys come back."
eventually inside etcd-0 kelson backup now
inside etcd-0 kelson put cart/1 tea
inside etcd-0 kelson del cart/ --prefix
inside etcd-0 kelson backup restore-keys --from /backups --before-delete cart/ --prefix
has etcd-1 cart/1 tea

echo "The Jobs restore the cluster, with its users."
inside etcd-0 kelson del shop/second
inside etcd-0 kelson put later yes
for pod in etcd-{0,1,2}; do stop TERM $pod; done
upgrade --set 'stopped=true,restore={--before-delete=shop/second}'
for job in etcd-{0,1,2}-restore-1; do run_job $job; done
echo "A rollback to that release restores nothing again."
inside etcd-0-restore-1 &>again.log && fail "the Job has run twice"
grep 'an earlier restore has used this name' again.log
upgrade
start etcd-0 etcd-1 etcd-2
has etcd-2 shop/second milk
has etcd-2 later ""
inside etcd-0 kelson auth status | grep -x 'Authentication Status: true'
run_job etcd-auth

echo "The client has read from each pod, and always found its key."
diff <(sort -u answers) <(printf "%s has 'tea'\n" etcd-{0..4}) || fail "the answers of the ready pods"
