# Ours as in bare.yaml, with a shield: 20 rules beside the default ones, a list of a million networks, and 10 limits, of which 5 count each
# request.
listen: @listen@
admin: @admin@
workers: 1
assigners: ['@assigner@']
limits: {idle_per_task: 512}
forwarded: {x_forwarded: false}
shield:
  rules:
    - {name: blocked, networks: networks.txt, action: refuse}
    - {name: monitoring, networks: 10.0.0.0/8, path: /healthz, action: allow}
    - {name: office, networks: [192.0.2.0/24, '2001:db8::/32'], path: /admin/*, action: allow}
    - {name: admin, path: /admin/*, action: refuse}
    - {name: internal, path: [/metrics, /debug/*, /internal/*], action: refuse}
    - {name: old-api, path: /v1/*, action: refuse}
    - {name: php, path: '*.php', action: refuse}
    - {name: backups, path: ['*.sql', '*.bak', '*.old', '*.tar.gz'], action: refuse}
    - {name: wordpress, path: ['/wp-admin/*', '/wp-login*', '/xmlrpc*'], action: refuse}
    - {name: deletes, methods: DELETE, action: refuse}
    - {name: patches, methods: PATCH, path: /k/*, action: refuse}
    - {name: uploads, methods: [POST, PUT], body_over: 10MiB, action: refuse}
    - {name: other-host, host: ['*.example.net', old.example.com], action: refuse}
    - {name: no-agent, headers: {user-agent: ''}, action: refuse}
    - {name: libraries, headers: {user-agent: ['python-requests*', 'go-http-client*', 'java/*']}, action: refuse}
    - {name: old-browsers, headers: {user-agent: ['*msie *', '*trident/*']}, action: refuse}
    - {name: referers, headers: {referer: ['*casino*', '*seo-*']}, action: refuse}
    - {name: debug, query: ['*debug=*', '*trace=1*'], action: refuse}
    - {name: odd-searches, query: '*q=*%*', path: /search, action: refuse}
    - {name: tried, path: /k/*/edit, action: refuse, dry_run: true}
    - {name: each-client, rate: 900000/s}
    - {name: each-client-hour, rate: 900000000/h}
    - {name: at-a-time, concurrent: 10000}
    - {name: everyone, rate: 900000/s, by: []}
    - {name: each-key, rate: 900000/s, by: key}
    - {name: logins, path: /login, methods: POST, rate: 10/m}
    - {name: sign-ups, path: /accounts, methods: POST, rate: 10/h}
    - {name: partners, path: /api/*, rate: 100/s, by: 'header:x-api-key'}
    - {name: searches, path: /search, rate: 5/s, by: 'cookie:session'}
    - {name: exports, path: /export/*, concurrent: 2, by: identity}
routes:
  - {job: kv, key: path:1}
