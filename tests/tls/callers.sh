#!/bin/sh
# Makes the certificates of callers for `named_callers.rs`, valid for a hundred years and all with the same key: an
# authority, callers that it has signed, one that has expired, one that is revoked, and one of another authority.
set -eu
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
touch "$work/index"
echo 01 | tee "$work/serial" > "$work/number"
cat > "$work/ca.conf" <<CONF
[ca]
default_ca = callers
[callers]
dir = $work
database = $work/index
serial = $work/serial
crlnumber = $work/number
new_certs_dir = $work
private_key = $work/ca.key
certificate = callers.pem
default_md = sha256
policy = any
default_crl_days = 36500
crl_extensions = list
[list]
authorityKeyIdentifier = keyid
[any]
commonName = supplied
CONF
openssl ecparam -name prime256v1 -genkey -noout -out "$work/ca.key"
openssl req -x509 -new -key "$work/ca.key" -sha256 -days 36500 -subj '/CN=Callers of the tests' \
  -addext 'basicConstraints=critical,CA:TRUE' -addext 'keyUsage=critical,keyCertSign,cRLSign' -out callers.pem
openssl ecparam -name prime256v1 -genkey -noout | openssl pkcs8 -topk8 -nocrypt -out caller.key
# caller NAME LAST_DAY
caller() {
  printf 'subjectAltName=URI:spiffe://example.org/%s\nbasicConstraints=CA:FALSE\nextendedKeyUsage=clientAuth\n' "$1" > "$work/ext"
  openssl req -new -key caller.key -subj "/CN=$1" -out "$work/csr"
  openssl ca -batch -notext -config "$work/ca.conf" -startdate 20200101000000Z -enddate "$2" -extfile "$work/ext" \
    -in "$work/csr" -out "caller-$1.pem"
}
caller ann 21200101000000Z
caller carts 21200101000000Z
caller stranger 21200101000000Z
caller expired 20210101000000Z
caller revoked 21200101000000Z
openssl ca -config "$work/ca.conf" -revoke caller-revoked.pem
openssl ca -config "$work/ca.conf" -gencrl -out callers.crl
openssl req -x509 -new -key caller.key -sha256 -days 36500 -subj /CN=foreign \
  -addext 'basicConstraints=critical,CA:FALSE' -addext 'subjectAltName=URI:spiffe://example.org/ann' -out caller-foreign.pem

# Names of all kinds. Nothing verifies this one, so it signs itself.
openssl req -x509 -new -key caller.key -days 36500 -subj /CN=several -out caller-several.pem -addext \
  'subjectAltName=DNS:B.example.org,email:a@example.org,URI:spiffe://example.org/a,IP:10.0.0.1,DNS:*.a.example.org'
