# Files that a proxy of commit 45b1b9f7 starts with, beside those of 8fcb333.
listen: 127.0.0.1:0
admin: 127.0.0.1:0
routes:
  - path: /api/*
    job: carts
    key: 'json(/id, header:x-meta)'
    auth: [machines]
    cors: {origins: '*'}
    rewrite: {strip: /api}
    errors: {503: '<h1>Back in a minute</h1>', 5xx: 'That did not work.'}
  - {path: /v1/*, job: chat, key: 'any(hash(header:x-my-chat), llm-session)'}
  - {path: /v2/*, job: chat, key: conversation}
  - {path: /v3/*, job: chat, key: header:x-user, llm: true}
auth:
  machines: {jwt: {keys: issuer.json, subject: client_id}}
pauses: {exempt_header: {name: x-operator, secret_file: proxy.token}}
handover: FOLDER/handover.sock
limits: {llm_body_bytes: 8MiB}
---
# Callers with names, and the documents of teams.
listen: 127.0.0.1:0
admin: 127.0.0.1:0
watch_listen: 127.0.0.1:0
access:
  access_file: access.yaml
  token_file: proxy.token
  tls_cert: node.pem
  tls_key: node.key
  tls_ca: authority.pem
  tls_crl: revoked.pem
documents:
  cache: team-documents
  include:
    - {documents: routes/carts.yaml, hosts: carts.example.org, jobs: carts}
    - {documents: 'routes/kv*', hosts: [kv.example.org, '*.kv.example.org'], jobs: [kv, carts]}
