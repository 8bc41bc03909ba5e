# What specs of commit 8b30d465 may have beyond those of a80eeecd.
name: web
balance_by: counts
---
name: web
balance_by: answers
---
name: tenants
consistency: exclusive
local_disks: 2
