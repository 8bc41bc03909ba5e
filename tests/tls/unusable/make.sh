#!/bin/sh
# Makes files that OpenSSL accepts and rustls does not, valid for a hundred years.
set -eu
cd "$(dirname "$0")"
openssl ecparam -name secp521r1 -genkey -noout -out p521.key
openssl req -x509 -key p521.key -days 36500 -subj /CN=p521 -out p521-authority.pem
openssl req -new -key ../node.key -subj /CN=node -out node.csr
echo 'subjectAltName=DNS:*.assigner' >node.ext
sign='openssl x509 -req -in node.csr -CA p521-authority.pem -CAkey p521.key -set_serial 1 -sha512 -days 36500'
$sign -extfile node.ext -out by-p521.pem
# OpenSSL 3.2 and later make version 3 here.
$sign -out version-1.pem
openssl pkcs8 -topk8 -in ../node.key -passout pass:secret -out password.key
rm node.csr node.ext
