# The job of all examples.
name: web
# Any server can answer any key, so several may share a hot key.
replicas: {min: 1, max: all}
# Shorter than the defaults, so that the balancer acts while you watch.
report_every: 1s
balance_every: 1s
