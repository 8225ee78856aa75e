# The pods of the default values form a cluster, and survive restarts.
source "$(dirname "$0")/kubelet.sh"

render
start etcd-0 etcd-1 etcd-2

echo "Three members form a cluster that takes only certificates of the clients' CA."
inside etcd-0 etcdctl endpoint health --cluster
eventually voters 3
ask() { inside etcd-1 ../../bin/env -i /usr/local/bin/etcdctl --endpoints=https://etcd:2379 --cacert=/tls/server/ca.crt --command-timeout=2s get key "$@"; }
eventually ask --cert=/tls/server/tls.crt --key=/tls/server/tls.key
! ask --cert=/tls/peer/tls.crt --key=/tls/peer/tls.key 2>/dev/null || fail "a certificate of another CA is accepted"

echo "curl, which checks names with OpenSSL, accepts each advertised URL."
for url in $(inside etcd-0 etcdctl member list | awk -F', ' '{print $5}'); do
  inside etcd-0 ../../bin/curl --silent --show-error --fail --cacert /tls/server/ca.crt --cert /tls/server/tls.crt --key /tls/server/tls.key "$url/version"
done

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
