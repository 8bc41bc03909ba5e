# A file that a distributor of commit 45b1b9f7 starts with.
jobs: [kv]
upstream: SERVER
listen: 127.0.0.1:0
autosharding: true
