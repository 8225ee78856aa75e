# Runs the rendered pods as a kubelet would: as their user, with only their volumes, and at a new address after each start.
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

# Writes the objects as a JSON list.
render() {
  helm template etcd "$CHART" --set image=kelson,backup.existingClaim=backups "$@" |
    kubectl annotate --local --filename=- --output=json tested=yes | jq --slurp . >objects.json
}

# Prints the spec of a pod. As at the start of a container, its variables get the present values of their sources.
pod_spec() {
  jq --arg kind "$1" --arg name "$2" --rawfile password secrets/root-password/password '
    (map(select(.kind == "ConfigMap")) | INDEX(.metadata.name)) as $maps
    | .[] | select(.kind == $kind and .metadata.name == $name) | .spec.template.spec
    | .containers[0] |= (.env = [.envFrom[]? | $maps[.configMapRef.name].data | to_entries[] | {name: .key, value}]
      + [.env[]? | if .valueFrom.secretKeyRef == {name: "root-password", key: "password"} then .value = $password end])' objects.json
}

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
  for pod in "${!addresses[@]}"; do
    # The Services select no pod of a Job.
    [[ $pod != etcd-[0-9] ]] || echo "${addresses[$pod]} $pod.etcd-members $pod.etcd-members.default.svc etcd"
  done >hosts.new
  # The pods never see an empty file: blanks overwrite the end of a longer one.
  printf '%1000s\n' "" >>hosts.new
  dd if=hosts.new of=hosts conv=notrunc status=none
}

launch() {
  local pod
  for pod; do
    pod_spec StatefulSet etcd >"$pod.json"
    connect "$pod"
    make_root "$pod"
    enter "$pod" &>>"$pod.log" &
    pids[$pod]=$!
  done
}
await() {
  local pod probe
  for pod; do
    for probe in startupProbe readinessProbe livenessProbe; do
      eventually curl --fail --max-time 5 "${addresses[$pod]}$(jq -r --arg probe $probe '.containers[0]
        | .[$probe].httpGet as $get | ":\(.ports[] | select(.name == $get.port) | .containerPort)\($get.path)"' "$pod.json")"
    done
  done
}
start() {
  launch "$@"
  await "$@"
}
stop() {
  # A removed member has ended by itself.
  kill "-$1" "${pids[$2]}" 2>/dev/null || true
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
ln -s etcd bin/kelson
ip link add lan up type bridge
ip address add 10.0.0.254/24 dev lan
(make_secrets) 2>openssl.log
mkdir secrets/root-password
printf "open sesame" >secrets/root-password/password
