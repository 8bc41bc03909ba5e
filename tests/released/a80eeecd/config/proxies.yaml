# Files that a proxy of commit a80eeecd starts with, beside those of 45b1b9f7.
listen: 127.0.0.1:0
admin: 127.0.0.1:0
llm_alone: true
routes:
  - {path: /rooms/*, job: rooms, on_move: close, cors: {origins: ['https://*.app.example']}}
  - {path: /feeds/*, job: rooms, on_move: keep}
  - {path: /v1/*, job: chat, key: llm-session}
