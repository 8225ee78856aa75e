# What the rules can use. Each runs in an empty folder, with a network and an /etc/resolv.conf of its own.
# `etcd`, `etcdctl` and `etcdutl` are the programs under test.
ip link set lo up
ip address add 192.0.2.1/32 dev lo
touch resolv.conf hosts
mount --bind resolv.conf /etc/resolv.conf && mount --bind hosts /etc/hosts || exit
echo 'nameserver 127.0.0.1' >resolv.conf
printf '127.0.0.1 localhost m0.etcd a.b.etcd store.example\n' >hosts
AT=127.0.0.1:2379

# Waits until a command succeeds.
soon() { for _ in $(seq 600); do "$@" >/dev/null 2>&1 && return; sleep 0.1; done; return 1; }

# Starts a member with these flags, below the command in $UNDER. Fails if it ends instead of serving.
start() {
    $UNDER etcd --data-dir=data --listen-metrics-urls=http://127.0.0.1:2381 "$@" >>out 2>&1 &
    PID=$!
    is_decided() { ! kill -0 $PID || curl -sf -m 2 127.0.0.1:2381/readyz; }
    soon is_decided && kill -0 $PID 2>/dev/null && soon grep -qs -e 'serving client traffic' -r . --include=out --include='*.log'
}
stop() { kill $PID; wait $PID; : >out; } 2>/dev/null
starts() { if start "$@"; then echo starts; stop; else echo refused; fi; rm -rf data; }
listen() { start --listen-client-urls="$1" --advertise-client-urls=http://$AT "${@:2}"; }

# Says whether a put with these flags works. A failure takes its whole time.
puts() { if etcdctl --dial-timeout=3s --command-timeout=3s "$@" put k v >/dev/null 2>&1; then echo ok; else echo fails; fi; }

# Makes m.crt for these names, and m.key. Further words choose the kind of key.
certify() {
    local names=$1 curve=(ec -pkeyopt ec_paramgen_curve:P-256)
    shift
    [ $# = 0 ] && set -- "${curve[@]}"
    [ -e ca.crt ] || openssl req -x509 -newkey "${curve[@]}" -nodes -subj /CN=ca -keyout ca.key -out ca.crt
    openssl req -x509 -CA ca.crt -CAkey ca.key -newkey "$@" -nodes -subj /CN=localhost -keyout m.key -out m.crt \
        -addext basicConstraints=CA:false ${names:+-addext subjectAltName=$names}
} 2>/dev/null
secure() { listen https://$AT --cert-file=m.crt --key-file=m.key "$@"; }
# Says whether a member with m.crt and m.key serves a client that calls it by this name.
serves_as() { if secure "${@:2}"; then puts --cacert=ca.crt --endpoints="https://$1:2379"; stop; else echo refused; fi; }
# Says whether OpenSSL gets an answer with these flags.
shakes() {
    printf 'GET /version HTTP/1.0\r\n\r\n' | timeout 20 openssl s_client -quiet -connect $AT "$@" 2>&1 | grep -q etcdserver &&
        echo ok || echo fails
}

# Starts the name server and the proxy. They note what they are asked in the file `asked`.
neighbors() { python3 "$RULES/neighbors.py" "$@" >asked & soon grep -q ready asked; }
# Says how a put with these variables travels to this endpoint.
way() {
    local before=$(grep -c CONNECT asked) result=$(export "${@:2}"; puts --endpoints="$1")
    [ "$(grep -c CONNECT asked)" = "$before" ] && echo "direct:$result" || echo "proxy:$result"
}
