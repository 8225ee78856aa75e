# Three machines for the commands of the manual, inside the test's own namespaces. Each has its own network, host name,
# /etc, /var/lib and /usr/local/bin. They share /mnt. Functions stand in for systemctl, scp and runuser.

export WORK=$PWD PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin

on() { env -u{ETCDCTL_ENDPOINTS,ETCDCTL_CACERT,ETCDCTL_CERT,ETCDCTL_KEY} nsenter --target "$(<"$WORK/$1.pid")" --net --mount --uts bash -c "$2"; }
scp() { local target=${3#root@}; on "${target%%:*}" "cp -r $PWD/$2 ${target#*:}"; }
export AS_ETCD="setpriv --reuid=990 --regid=990 --clear-groups"
runuser() { $AS_ETCD "${@:4}"; }
systemctl() {
  case $1 in
  show) cat /var/lib/pid ;;
  stop) [ ! -f /var/lib/pid ] || { kill "$(</var/lib/pid)"; rm /var/lib/pid; flock /var/lib/running true; } ;;
  start | restart)
    systemctl stop
    (set -a && . /etc/default/etcd && flock 9 && exec $AS_ETCD etcd) 9>/var/lib/running &>>"$WORK/$(hostname).log" &
    echo $! >/var/lib/pid
    [ "$2" = --no-block ] || curl -fs --retry 60 --retry-delay 1 --retry-all-errors 127.0.0.1:2381/readyz
    ;;
  esac
}
export -f systemctl runuser

# Runs a command, and retries it where the manual says to wait.
step() {
  for _ in {1..20}; do
    if [ "$1" = admin ]; then eval "$2"; else on "$1" "$2"; fi &>"$WORK/output" && return
    grep -q unhealthy "$WORK/output" || break
    sleep 1
  done
  fail "$1: $2"
}
prints() { tr -d '0-9.' <"$WORK/output" | grep -qF -- "$(tr -d '0-9.' <<<"${1%% took *}")" || fail "no line: $1"; }
fail() { echo "$1"; tail -n 20 "$WORK/output" "$WORK"/*.log; exit 1; }

set -e
mkdir -p bin mnt/backups admin
cp "$KELSON" bin/kelson && cp "$SERVER" bin/etcd
mount --bind bin /usr/local/bin && mount --bind mnt /mnt
ip link set lo up && ip link add lan up type bridge && ip address add 10.0.0.254/24 dev lan
for n in 1 2 3; do
  mkdir -p m$n/{etc/default,lib/etcd} && cp -al bin m$n && cp -a /etc/ssl m$n/etc
  echo etcd:x:990:990::/:/bin/false >m$n/etc/passwd && chown 990:990 m$n/lib/etcd mnt/backups
  unshare --net --mount --uts sh -c "hostname m$n && echo \$\$ >m$n.pid && exec sleep infinity" &
  until [ -s m$n.pid ]; do sleep 0.05; done
  ip link add m$n up master lan type veth peer eth0 netns "$(<m$n.pid)"
  on m$n "cd $WORK/m$n && mount --bind etc /etc && mount --bind lib /var/lib && mount --bind bin /usr/local/bin &&
    ip link set lo up && ip link set eth0 up && ip address add 10.0.0.$n/24 dev eth0"
done
cd admin
set +e
