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
    openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout "$1.key" -subj "/CN=$1" \
        -addext "$4" -addext extendedKeyUsage=serverAuth,clientAuth -out request
    openssl ca -batch -notext -config config -cert "$2.pem" -keyfile "$2.key" -in request -out "$1.pem" \
        -startdate 20000101000000Z -enddate "${3}0101000000Z" ${5:-}
}

for ca in ca other-ca; do issue $ca $ca 2200 basicConstraints=critical,CA:TRUE -selfsign; done
for id in 0 1 2; do issue node-$id ca 2200 subjectAltName=DNS:taffrail-node-$id; done
issue node-2-expired ca 2001 subjectAltName=DNS:taffrail-node-2
issue node-2-untrusted other-ca 2200 subjectAltName=DNS:taffrail-node-2
cp ca.pem node-* "$output"
