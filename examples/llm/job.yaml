# Try other values on your own trace: mandoline sim llm TRACE --spec job.yaml
name: chat
# If a server's queue is this much longer than the mean, requests may go to another server. Routers add a margin for the
# cached prompt, so the cap can be tight.
spill: {cap: 1.05}
# Requests are few and of very different sizes. With rounds of one minute, chance alone moves slices.
report_every: 2m
balance_every: 2m
# Each move costs cached prompts, and spill handles bursts. So slices move only for a lasting heavy session, or to fill a
# new server. An adaptive band would grow so wide that a new server stays without slices.
band: {fixed: 75%}
