# A proxy with one of each thing that 8b30d465 does or counts, and a80eeecd did not.
listen: PROXY
admin: ADMIN
assigners: [ASSIGNER]
cache_dir: FOLDER
routes:
  - {job: kv, on_move: close_all, new_key: true}
