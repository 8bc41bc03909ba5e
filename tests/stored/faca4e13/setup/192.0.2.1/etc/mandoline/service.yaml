job: {name: counters, lease: 15s}
key: path:1
command: node server.mjs
hook: /_keys
health: /health
host_header: counters.example
carry: true
idle_after: 24h
new_key: true
pause_sockets: true
finish_within: 10m
max_keys: 50000
each_host: {directory: /srv/counters, servers: 2, port: 8443, certificate: {chain: /etc/tls/chain.pem, key: /etc/tls/key.pem}}
