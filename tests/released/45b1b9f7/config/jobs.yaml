# The spec of commit 45b1b9f7 for model servers. Specs have no new field since 8fcb333.
name: chat
spill: {cap: 1.05}
report_every: 2m
balance_every: 2m
band: {fixed: 75%}
