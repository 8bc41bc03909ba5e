#!/bin/sh
# Makes server certificates as PostgreSQL's manual does, valid for a hundred years and with the key `node.key`. It needs
# an OpenSSL before 3.2, which signs a certificate without extensions as version 1.
set -eu
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
openssl req -x509 -key node.key -days 36500 -subj /CN=localhost -out database-self-signed.pem
openssl req -x509 -newkey rsa:2048 -nodes -keyout "$work/key" -days 36500 -subj /CN=root -out database-authority.pem
sign() {
  openssl req -new -key node.key -subj /CN=localhost |
    openssl x509 -req -CA database-authority.pem -CAkey "$work/key" -set_serial 1 "$@"
}
sign -days 36500 -out database-version-1.pem
sign -days -1 -out database-expired.pem
echo basicConstraints=CA:FALSE > "$work/extensions"
sign -days 36500 -extfile "$work/extensions" -out database-only-cn.pem
