# Limits that old and new proxies count together during an update. No caller reaches them.
shield:
  default_rules: []
  rules:
    - {name: all, rate: 100000/s, by: []}
    - {name: at-a-time, concurrent: 10000, by: []}
