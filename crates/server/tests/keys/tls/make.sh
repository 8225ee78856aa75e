#!/bin/sh
# Makes the certificates of this folder with OpenSSL 3.0: one authority, clients of the kinds that Go
# takes and rustls refuses, and `usual`, which every client library takes from a server. Each file holds
# a key and its certificate, valid for 100 years.
set -eu
cd "$(dirname "$0")"
days=36500
openssl ecparam -name secp384r1 -genkey -noout -out ca.key
openssl req -x509 -new -key ca.key -days $days -subj "/CN=authority" -addext keyUsage=critical,keyCertSign,cRLSign -out ca.crt

issue() { # NAME HASH EXTENSIONS, the key on standard input
    cat >"$1.key"
    openssl req -new -key "$1.key" -subj "/CN=$1" -out "$1.csr"
    printf '%s\n' "$3" >"$1.ext"
    openssl x509 -req -in "$1.csr" -CA ca.crt -CAkey ca.key -set_serial 1 -days $days "-$2" \
        ${3:+-extfile "$1.ext"} -out "$1.crt"
    cat "$1.key" "$1.crt" >"$1.pem"
    rm "$1.key" "$1.csr" "$1.ext" "$1.crt"
}
ec() { openssl ecparam -name prime256v1 -genkey -noout; }
names="subjectAltName=DNS:localhost,IP:127.0.0.1"
ec | issue usual sha256 "$names"
ec | issue version1 sha256 ""
ec | issue sha512 sha512 "$names"
ec | issue any-usage sha256 "$(printf '%s\nextendedKeyUsage=anyExtendedKeyUsage' "$names")"
ec | issue authority sha256 "$(printf '%s\nbasicConstraints=critical,CA:TRUE' "$names")"
rm ca.key
# What --auto-tls of etcd leaves in the data directory.
openssl ecparam -name secp521r1 -genkey -noout -out auto.key
openssl req -x509 -new -key auto.key -sha512 -days $days -subj "/O=etcd" -addext "$names" -out auto.crt
cat auto.key auto.crt >etcd-auto-tls.pem
rm auto.key auto.crt
