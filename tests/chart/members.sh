# Runs the rendered pods as a kubelet would: as their user, with only their volumes, and at a new address after each start.
source "$(dirname "$0")/common.sh"

# Writes the objects as a JSON list.
render() {
  helm template etcd "$CHART" --set image=kelson,backup.existingClaim=backups "$@" |
    kubectl annotate --local --filename=- --output=json tested=yes | jq --slurp . >objects.json
}
pod_spec() { jq --arg kind "$1" --arg name "$2" '.[] | select(.kind == $kind and .metadata.name == $name) | .spec.template.spec' objects.json; }

# Makes the root file system of a pod from its spec in POD.json.
make_root() {
  local root=roots/$1 path source
  [ ! -d "$root" ] || umount --recursive "$root"
  mount --mkdir -t tmpfs -o mode=755 root "$root"
  mkdir "$root/etc"
  touch "$root/etc/hosts"
  mount --bind hosts "$root/etc/hosts"
  # The debug build needs the libraries of the machine.
  for path in /usr /lib /lib64 /proc /dev; do
    [ ! -d $path ] || mount --mkdir --rbind $path "$root$path"
  done
  mount --bind bin "$root/usr/local/bin"
  jq -r --arg pod "$1" '(.volumes | INDEX(.name)) as $volumes | .containers[0].volumeMounts[] | $volumes[.name] as $volume
      | .mountPath + " " + if $volume.secret then "secrets/" + $volume.secret.secretName
        elif $volume.emptyDir then "empty/" + $pod
        else "claims/" + ($volume.persistentVolumeClaim.claimName // .name + "-" + $pod) end' "$1.json" |
    while read -r path source; do
      [[ $source = secrets/* ]] || install -d -m 2770 -g "$(jq .securityContext.fsGroup "$1.json")" "$source"
      mount --mkdir --bind "$source" "$root$path"
    done
  mount -o remount,ro "$root"
}

# Replaces the shell by a command in the pod, or by that of its container.
enter() {
  local pod=$1 variables command user
  mapfile -t variables < <(jq -r '.containers[0].env[]? | .name + "=" + (.value // "$(NAME)")' "$pod.json")
  mapfile -t command < <(jq -r '.containers[0].command[]' "$pod.json")
  (($# == 1)) || command=("/usr/local/bin/$2" "${@:3}")
  user=$(jq -r '.securityContext | "\(.runAsUser):\(.runAsGroup)"' "$pod.json")
  exec nsenter --net="networks/$pod" chroot --userspec="$user" "roots/$pod" \
    /usr/bin/env -i "${variables[@]//'$(NAME)'/$pod}" "${command[@]//'$(NAME)'/$pod}"
}
inside() { (enter "$@"); }

declare -A pids addresses
last_address=0
connect() {
  local pod
  addresses[$1]=10.0.0.$((++last_address))
  [ ! -e "networks/$1" ] || umount "networks/$1"
  touch "networks/$1"
  unshare --net="networks/$1" ip link set lo up
  ip link add "veth$last_address" up master lan type veth peer eth0 netns "$PWD/networks/$1"
  nsenter --net="networks/$1" sh -c "ip link set eth0 up && ip address add ${addresses[$1]}/24 dev eth0"
  for pod in "${!addresses[@]}"; do echo "${addresses[$pod]} $pod.etcd-members etcd"; done >hosts.new
  dd if=hosts.new of=hosts conv=notrunc status=none
}

start() {
  local pod
  for pod; do
    pod_spec StatefulSet etcd >"$pod.json"
    connect "$pod"
    make_root "$pod"
    enter "$pod" &>>"$pod.log" &
    pids[$pod]=$!
  done
  for pod; do
    for probe in startupProbe readinessProbe livenessProbe; do
      eventually curl --fail --max-time 5 "${addresses[$pod]}$(jq -r --arg probe $probe '.containers[0]
        | .[$probe].httpGet as $get | ":\(.ports[] | select(.name == $get.port) | .containerPort)\($get.path)"' "$pod.json")"
    done
  done
}
stop() {
  kill "-$1" "${pids[$2]}"
  wait "${pids[$2]}" 2>/dev/null || true
}
has() { [ "$(inside "$1" etcdctl get "$2" --print-value-only)" = "$3" ] || fail "$1 lacks $2=$3"; }
voters() { [ "$(inside etcd-0 etcdctl member list | grep -c ', started, .*, false$')" = "$1" ]; }

# The certificates come from the commands of the manual.
make_secrets() {
  kubectl() {
    local pair pairs=${5#--from-file=}
    mkdir -p "secrets/$4"
    for pair in ${pairs//,/ }; do install -m 644 "${pair#*=}" "secrets/$4/${pair%=*}"; done
  }
  eval "$(sed -n '/^admin\$ cert()/,/^admin\$ leaf()/{s/^admin\$ //;p}' "$TESTS/../../docs/INSTALL.md")"
  eval "$(sed -nE 's/^\$ (cert |kubectl create secret )/\1/p' "$CHART/README.md")"
}

mkdir bin networks
touch hosts
cp "$KELSON" bin/etcd
ln -s etcd bin/etcdctl
ip link add lan up type bridge
ip address add 10.0.0.254/24 dev lan
(make_secrets) 2>openssl.log
render
start etcd-0 etcd-1 etcd-2

echo "Three members form a cluster that takes only certificates of the clients' CA."
inside etcd-0 etcdctl endpoint health --cluster
eventually voters 3
ask() { inside etcd-1 ../../bin/env -i /usr/local/bin/etcdctl --endpoints=https://etcd:2379 --cacert=/tls/server/ca.crt --command-timeout=2s get key "$@"; }
eventually ask --cert=/tls/server/tls.crt --key=/tls/server/tls.key
! ask --cert=/tls/peer/tls.crt --key=/tls/peer/tls.key 2>/dev/null || fail "a certificate of another CA is accepted"

echo "Each survives a restart."
signals=(TERM KILL TERM)
for n in 0 1 2; do
  inside etcd-$n etcdctl put before/$n yes
  stop ${signals[n]} etcd-$n
  eventually inside etcd-$(((n + 1) % 3)) etcdctl put during/$n yes
  start etcd-$n
  has etcd-$n before/$n yes
  has etcd-$n during/$n yes
done
[ "$1" = all ] || exit 0

echo "A member whose volume is lost replaces itself."
stop KILL etcd-2
umount --recursive roots/etcd-2
rm -r roots/etcd-2 claims/data-etcd-2
start etcd-2
has etcd-2 before/0 yes
eventually voters 3

echo "A fourth member joins, and leaves."
eventually inside etcd-0 etcdctl member add etcd-3 --peer-urls=https://etcd-3.etcd-members:2380
render --set replicas=4,initialClusterState=existing
start etcd-3
has etcd-3 before/0 yes
eventually voters 4
eventually inside etcd-0 etcdctl member remove "$(inside etcd-0 etcdctl member list | awk -F', ' '$3 == "etcd-3" {print $1}')"
eventually voters 3

echo "Deleted keys come back."
inside etcd-0 etcd backup now
inside etcd-0 etcdctl put shop/1 tea
inside etcd-0 etcdctl del shop/ --prefix
inside etcd-0 etcd backup restore-keys --from /backups --before-delete shop/ --prefix
has etcd-1 shop/1 tea

echo "The Jobs restore the cluster."
inside etcd-0 etcdctl del before/0
inside etcd-0 etcdctl put later yes
for n in 0 1 2; do stop TERM etcd-$n; done
render --set 'stopped=true,storage.directory=restored,restore={--before-delete=before/0}'
for job in etcd-{0,1,2}-restore; do
  pod_spec Job $job >$job.json
  connect $job
  make_root $job
  inside $job &>$job.log || fail $job
  unset "addresses[$job]"
done
render --set storage.directory=restored,initialClusterState=existing
start etcd-0 etcd-1 etcd-2
has etcd-2 before/0 yes
has etcd-2 later ""
