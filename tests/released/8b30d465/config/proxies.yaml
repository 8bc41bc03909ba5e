# Files that a proxy of commit 8b30d465 starts with, beside those of a80eeecd.
listen: 127.0.0.1:0
admin: 127.0.0.1:0
ready_listen: 127.0.0.1:0
cache_dir: FOLDER
routes:
  - {path: /sessions, methods: [POST], job: chat, key: path:1, new_key: true}
  - {path: /feeds/*, job: rooms, on_move: close_all}
  - {path: /pictures/*, pool: pictures}
pools:
  pictures: {servers: ['SERVER'], health: {check: /up, host: pictures.example}}
---
listen: 127.0.0.1:0
admin: 127.0.0.1:0
job: chat
new_key: true
