# A proxy with one of each thing that 45b1b9f7 does or counts, and 8fcb333 did not.
listen: PROXY
admin: ADMIN
assigners: [ASSIGNER]
watch_listen: 127.0.0.1:0
routes:
  - {path: /v1/*, job: kv, key: llm-session}
  - path: /web/*
    job: kv
    key: header:x-user
    cors: {origins: ['https://app.example'], credentials: true, expose: [ratelimit], max_age: 10m}
    rewrite: {strip: /web, add: /kv}
    errors: {4xx: 'That did not work.'}
  - {job: kv}
