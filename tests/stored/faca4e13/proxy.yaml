listen: 127.0.0.1:35970
admin: 127.0.0.1:35971
assigners: 127.0.0.1:35900
access: {token_file: tokens/proxies}
documents:
  cache: documents
  include:
    - {documents: 'routes/kv*', hosts: kv.example, jobs: kv}
    - 'shield/*'
pauses: {cache: pauses}
routes:
  - {path: /kv/*, job: kv, key: path:1}
  - {path: /ledger/*, job: ledger, key: path:1}
  - {path: /rooms/*, job: rooms, key: path:1, cors: {origins: ['https://*.app.example']}}
  - {path: /web/*, job: web, key: path:1}
  - {path: /feeds/*, job: web, key: path:1, on_move: keep}
  - {path: /counters/*, job: counters, key: path:1, new_key: true}
  - {path: /pages/*, job: pages, key: path:1}
  - {path: /carts/*, job: carts, key: path:1}
  - {path: /notes/*, job: notes, key: path:1}
cache_dir: proxy-cache
llm_alone: true
jobs:
  rooms: {cache: rooms.assignment}
  web: {cache: web.assignment}
  kv: {cache: kv.assignment}
  ledger: {cache: ledger.assignment}
