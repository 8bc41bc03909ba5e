# Ours as in bare.yaml, but a script finds the key.
listen: @listen@
admin: @admin@
workers: 1
assigners: ['@assigner@']
limits: {idle_per_task: 512}
forwarded: {x_forwarded: false}
routes:
  - {job: kv, script: key.lua}
