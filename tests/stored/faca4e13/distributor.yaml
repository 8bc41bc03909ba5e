jobs: [kv, ledger, rooms, web, counters]
upstream: 127.0.0.1:35900
listen: 127.0.0.1:35980
cache_dir: distributor
access: {access_file: access.yaml, token_file: tokens/proxies}
