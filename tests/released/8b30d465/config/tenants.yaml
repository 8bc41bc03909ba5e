name: tenants
consistency: exclusive
local_disks: 2
balance_by: counts
