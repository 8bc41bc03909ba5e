name: carts
band: 2%
churn_budget: 100%
fill_rate: 100%
reservation: 0%
replicas: {max: 1, min: 1}
consistency: exclusive
lease: 5s
prepare_within: 10s
grace: 0s
brake: 50%
max_unavailable: 1
confine_after: 3
heartbeat: 1s
report_every: 5s
balance_every: 10s
