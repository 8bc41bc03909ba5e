name: web
return_slices: true
