# Ours with nothing that can be left out: the key, the table, and the connection to the task.
listen: @listen@
admin: @admin@
workers: 1
assigners: ['@assigner@']
limits: {idle_per_task: 512}
# The others add none of these headers of their own accord. `Forwarded`, which says the same, is always on.
forwarded: {x_forwarded: false}
routes:
  - {job: kv, key: path:1}
