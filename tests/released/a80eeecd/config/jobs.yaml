# What specs of commit a80eeecd may have beyond those of 45b1b9f7.
name: web
return_slices: true
---
&all
name: anchored
