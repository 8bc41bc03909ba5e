# What an assigner of commit 45b1b9f7 starts with.
listen: CLIENT
peer_listen: PEER
advertise: CLIENT/PORT
data_dir: FOLDER/data
init: true
autosharding: true
operator_token_file: FOLDER/operators
access:
  tls_cert: FOLDER/node.pem
  tls_key: FOLDER/node.key
  tls_ca: FOLDER/authority.pem
  token_file: FOLDER/token
  known_host: [assigner.example.com]
  access_file: FOLDER/access.yaml
  tls_crl: FOLDER/revoked.pem
