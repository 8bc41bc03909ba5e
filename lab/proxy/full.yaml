# Ours with four headers set from what is known of each request. Table, gate, counters, gauge, histogram and time-out are always on.
listen: @listen@
admin: @admin@
workers: 1
assigners: ['@assigner@']
limits: {idle_per_task: 512}
# The others add none of these headers of their own accord. `Forwarded`, which says the same, is always on.
forwarded: {x_forwarded: false}
routes:
  - job: kv
    key: path:1
    request:
      set:
        x-request-id: '{request_id}'
        x-forwarded-for: '{client}'
        x-identity: 'shop@{client}'
        x-owner: '{task}'
