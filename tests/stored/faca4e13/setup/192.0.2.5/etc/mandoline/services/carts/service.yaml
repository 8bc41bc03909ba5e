job: carts
key: path:1
command: node stored.mjs
hook: /_keys
store: true
route: {host: [carts.example, '*.carts.example'], path: /carts/*}
each_host: {load_balancer: [192.0.2.9, 198.51.100.0/24]}
