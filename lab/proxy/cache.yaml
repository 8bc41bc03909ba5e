# bare.yaml, and responses from memory.
listen: @listen@
admin: @admin@
workers: 1
assigners: ['@assigner@']
limits: {idle_per_task: 512}
# The others add none of these headers of their own accord. `Forwarded`, which says the same, is always on.
forwarded: {x_forwarded: false}
response_cache: {memory: 1GiB}
routes:
  - {job: kv, key: path:1, cache: true}
