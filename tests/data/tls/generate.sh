#!/bin/sh
# Creates the certificates for the TLS tests. The keys are published, so never use these files elsewhere.
# Unlike the commands in the guide, `openssl ca` can set fixed dates, so the tests do not depend on the clock.
set -eu
output="$(cd "$(dirname "$0")" && pwd)"
scratch="$(mktemp -d)"
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
touch index
printf '%s\n' '[ca]' default_ca=test '[test]' database=index new_certs_dir=. rand_serial=yes serial=serial \
    unique_subject=no default_md=sha256 copy_extensions=copy policy=policy '[policy]' commonName=supplied >config

# Arguments: file name, CA, year of expiry, extension, further options for signing.
issue() {
    openssl req -new -newkey ec -pkeyopt "ec_paramgen_curve:$curve" -noenc -keyout "$1.key" -subj "/CN=$1" \
        -addext "$4" -addext extendedKeyUsage=serverAuth,clientAuth -out request
    openssl ca -batch -notext -config config -cert "$2.pem" -keyfile "$2.key" -in request -out "$1.pem" \
        -startdate 20000101000000Z -enddate "${3}0101000000Z" ${5:-}
}

curve=P-521
issue p521 p521 2200 basicConstraints=critical,CA:TRUE -selfsign
curve=P-256
for ca in ca other-ca; do issue $ca $ca 2200 basicConstraints=critical,CA:TRUE -selfsign; done
for id in 0 1 2; do issue node-$id ca 2200 subjectAltName=DNS:taffrail-node-$id; done
issue node-2-expired ca 2001 subjectAltName=DNS:taffrail-node-2
issue node-2-untrusted other-ca 2200 subjectAltName=DNS:taffrail-node-2
issue node-2-from-p521 p521 2200 subjectAltName=DNS:taffrail-node-2
issue node-2-authority node-2-authority 2200 basicConstraints=critical,CA:TRUE -selfsign
# Without extensions, OpenSSL before 3.2 writes X.509 version 1.
openssl req -new -key node-2.key -subj /CN=node-2 -out request
openssl x509 -req -in request -CA ca.pem -CAkey ca.key -days 60000 -out node-2-version-1.pem
cp node-2.key node-2-version-1.key
cp ca.pem p521.* node-* "$output"
