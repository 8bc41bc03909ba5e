-- Finds the same key as `path:1` in bare.yaml.
function key(request)
  return request.path:match("^/[^/]*/([^/]+)")
end
