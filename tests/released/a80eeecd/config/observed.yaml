# A proxy with one of each thing that a80eeecd does or counts, and 45b1b9f7 did not.
listen: PROXY
admin: ADMIN
assigners: [ASSIGNER]
routes:
  - {path: /v1/*, job: kv, key: llm-session}
  - {job: kv, on_move: close, cors: {origins: ['https://*.app.example']}}
