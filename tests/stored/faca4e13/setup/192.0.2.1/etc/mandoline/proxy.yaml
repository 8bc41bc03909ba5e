listeners:
  - address: '0.0.0.0:8443'
    tls:
      certificates:
        - {chain: /etc/mandoline/credentials/https/c38fd5482169a943.pem, key: /etc/mandoline/credentials/https/c38fd5482169a943.pem}
ready_listen: '0.0.0.0:7481'
assigners: ["192.0.2.1:7400","192.0.2.3:7400","192.0.2.5:7400"]
access:
  tls_ca: /etc/mandoline/ca.pem
  tls_cert: /etc/mandoline/credentials/proxy.pem
  tls_key: /etc/mandoline/credentials/proxy.pem
cache_dir: /var/cache/mandoline
forwarded: {trusted: ["192.0.2.9/32","198.51.100.0/24"]}
jobs:
  "counters":
    tls:
      ca: /etc/mandoline/ca.pem
      cert: /etc/mandoline/credentials/proxy.pem
      key: /etc/mandoline/credentials/proxy.pem
      name: gate.mandoline.internal
  "carts":
    tls:
      ca: /etc/mandoline/ca.pem
      cert: /etc/mandoline/credentials/proxy.pem
      key: /etc/mandoline/credentials/proxy.pem
      name: carts.job.mandoline.internal
routes:
  - {job: "counters", key: "path:1", new_key: true}
  - {host: "carts.example", path: "/carts/*", job: "carts", key: "path:1", new_key: false}
  - {host: "*.carts.example", path: "/carts/*", job: "carts", key: "path:1", new_key: false}
