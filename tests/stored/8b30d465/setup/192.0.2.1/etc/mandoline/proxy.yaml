listen: '0.0.0.0:8080'
ready_listen: '0.0.0.0:7481'
assigners: ["192.0.2.1:7400","192.0.2.3:7400","192.0.2.5:7400"]
access:
  tls_ca: /etc/mandoline/ca.pem
  tls_cert: /etc/mandoline/credentials/proxy.pem
  tls_key: /etc/mandoline/credentials/proxy.pem
cache_dir: /var/cache/mandoline
jobs:
  "counters":
    tls:
      ca: /etc/mandoline/ca.pem
      cert: /etc/mandoline/credentials/proxy.pem
      key: /etc/mandoline/credentials/proxy.pem
      name: gate.mandoline.internal
routes:
  - {job: "counters", key: "path:1", new_key: true}
