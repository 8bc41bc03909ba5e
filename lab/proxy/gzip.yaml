# bare.yaml, and responses compressed at the level as in nginx-gzip.conf.
listen: @listen@
admin: @admin@
workers: 1
assigners: ['@assigner@']
limits: {idle_per_task: 512}
# The others add none of these headers of their own accord. `Forwarded`, which says the same, is always on.
forwarded: {x_forwarded: false}
routes:
  - {job: kv, key: path:1, compress: ['gzip:6']}
