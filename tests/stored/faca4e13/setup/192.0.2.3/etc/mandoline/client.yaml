assigners: ["192.0.2.1:7400","192.0.2.3:7400","192.0.2.5:7400"]
access:
  tls_ca: /etc/mandoline/ca.pem
  tls_cert: /etc/mandoline/credentials/operator.pem
  tls_key: /etc/mandoline/credentials/operator.pem
