listen: '192.0.2.1:7400'
peer_listen: '192.0.2.1:7401'
data_dir: /var/lib/mandoline-assigner
peers: ["192.0.2.1:7401","192.0.2.3:7401","192.0.2.5:7401"]
access:
  tls_ca: /etc/mandoline/ca.pem
  tls_cert: /etc/mandoline/credentials/assigner.pem
  tls_key: /etc/mandoline/credentials/assigner.pem
  tls_crl: /etc/mandoline/revoked.pem
  access_file: /etc/mandoline/access.yaml
