callers:
  nodes: {certificates: ['spiffe://mandoline/assigner'], may: [peer]}
  proxies: {certificates: ['spiffe://mandoline/proxy'], may: [proxy]}
  gates: {certificates: ['spiffe://mandoline/gate'], may: [serve counters]}
  job-carts: {certificates: ['spiffe://mandoline/job/carts'], may: [serve carts]}
  operators:
    certificates: ['spiffe://mandoline/operator']
    tokens: ['ad9b1bb7fbfcb8e9309243da3f351615b0b0b4e0af7225dcaa88ac93de481976']
    may: [admin]
