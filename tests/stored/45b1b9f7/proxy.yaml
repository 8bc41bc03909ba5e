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
jobs:
  kv: {cache: kv.assignment}
  ledger: {cache: ledger.assignment}
