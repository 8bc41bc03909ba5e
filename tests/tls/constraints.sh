#!/bin/sh
# Makes constraints.pem, for the tests of names that are no valid DNS names. All certificates have the key `caller.key`.
set -eu
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# certificate NAME OPTION..
certificate() {
  name=$1
  shift
  openssl req -x509 -new -key caller.key -days 36500 -subj "/CN=$name" "$@" | tee "$work/$name"
}
constraint='nameConstraints=critical,permitted;DNS:example.org'
{
  certificate free-root
  certificate constrained-root -addext "$constraint"
  certificate constrained-intermediate -CA "$work/free-root" -CAkey caller.key -addext "$constraint"
  certificate free-intermediate -CA "$work/constrained-root" -CAkey caller.key
  for issuer in free-root constrained-root constrained-intermediate free-intermediate; do
    certificate worker -CA "$work/$issuer" -CAkey caller.key -addext 'basicConstraints=CA:FALSE' \
      -addext 'subjectAltName=DNS:Worker.1,DNS:a.example.org,DNS:*.internal,IP:10.0.0.1'
  done
} > constraints.pem
