# A proxy: docs/proxy has all settings, and `mandoline proxy check /etc/mandoline/proxy.yaml` finds mistakes.
listen: 0.0.0.0:80
assigners: ['10.0.0.1:7400', '10.0.0.2:7400', '10.0.0.3:7400']
access: {tls_ca: /etc/mandoline/ca.pem, token_file: /etc/mandoline/proxies.token}
# With the last assignments on disk, the proxy can start while the assigners are down.
cache_dir: /var/cache/mandoline
# For a job with gates: jobs: {rooms: {tls: {ca: ca.pem, cert: proxy.pem, key: proxy.key}}}
routes:
  - {job: kv, key: path:1}
