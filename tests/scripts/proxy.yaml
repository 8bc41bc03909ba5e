lookups: {plans: {http: {url: 'http://127.0.0.1:9/{key}'}}}
jobs: {next: {}}
routes:
  - {name: carts, path: /carts/*, job: carts, cache: true, script: every.lua}
