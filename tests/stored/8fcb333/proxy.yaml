listen: 127.0.0.1:23970
watch_listen: 127.0.0.1:23972
shield: {default_rules: [], rules: [{name: each-client, rate: 100/s}]}
admin: 127.0.0.1:23971
documents: {include: ['routes/*'], cache: documents}
pauses: {cache: pauses}
routes:
  - {path: /kv/*, job: kv, key: path:1}
  - {path: /ledger/*, job: ledger, key: path:1}
jobs:
  kv: {cache: kv.assignment}
  ledger: {cache: ledger.assignment}
