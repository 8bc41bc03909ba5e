# The same as bare.yaml, for clients of TLS 1.3.
listeners:
  - address: @listen@
    tls: {certificates: [{chain: '@dir@/server.pem', key: '@dir@/server.pem'}]}
admin: @admin@
workers: 1
assigners: ['@assigner@']
limits: {idle_per_task: 512}
# The others add none of these headers of their own accord. `Forwarded`, which says the same, is always on.
forwarded: {x_forwarded: false}
routes:
  - {job: kv, key: path:1}
