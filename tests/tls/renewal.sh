#!/bin/sh
# Makes the certificates for tests that replace them, valid for a hundred years: `old.pem` and `new.pem`. Each has a key, and
# the certificates for it: the authority, a node, the tasks of a job, a proxy, and ten operators.
set -eu
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
for age in old new; do
  openssl ecparam -name prime256v1 -genkey -noout -out "$work/ca.key"
  openssl req -x509 -new -key "$work/ca.key" -sha256 -days 36500 -subj "/CN=The $age authority of the tests" \
    -addext 'basicConstraints=critical,CA:TRUE' -addext 'keyUsage=critical,keyCertSign' -out "$work/ca.pem"
  openssl ecparam -name prime256v1 -genkey -noout | openssl pkcs8 -topk8 -nocrypt -out "$work/key"
  cat "$work/key" "$work/ca.pem" > "$age.pem"
  for name in node owners proxy 0 1 2 3 4 5 6 7 8 9; do
    case $name in
      node) names=DNS:localhost,IP:127.0.0.1 ;;
      [0-9]) names=URI:spiffe://example.org/operators/$name ;;
      *) names=URI:spiffe://example.org/$name ;;
    esac
    printf 'subjectAltName=%s\nbasicConstraints=CA:FALSE\n' "$names" > "$work/ext"
    openssl req -new -key "$work/key" -subj "/CN=$name" -out "$work/csr"
    openssl x509 -req -in "$work/csr" -CA "$work/ca.pem" -CAkey "$work/ca.key" -CAcreateserial -sha256 -days 36500 \
      -extfile "$work/ext" >> "$age.pem"
  done
done
