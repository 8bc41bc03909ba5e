# An access file of commit 45b1b9f7. data/45b1b9f7/access.yaml has every right and field.
callers:
  nodes: {tokens: [54ea3976236b0f670332c4fa0ae8bd6288192095c6db9d0dff58dfb35c7ef0f3], may: [peer, serve kv]}
  ann: {certificates: ['spiffe://example.org/people/ann'], may: [admin]}
