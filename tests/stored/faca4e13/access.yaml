callers:
  nodes: {tokens: [6a73a9b33dd0e449b9b2c88365e8dc18ca9edb7f097ca08c077ef73ca7bea999], may: [peer]}
  ann: {tokens: [b176d25a615143fac8d96cc0549c9d93542266e0f7d7903a6fe5de8dc9e7294f], certificates: ['spiffe://example.org/people/ann'], may: [admin]}
  proxies: {tokens: [73650b6676a259d8d56f1a532af41eb69c617cdc45fb16f70e7189bb6ac13c07], certificates: ['*.proxy.example.org'], may: [proxy]}
  kv: {tokens: [d0aa9e014e77da71327c4cfb4ba521be0c44ed0234c2ae9d045cc640b3b71cbd], may: [serve kv]}
  ledger: {tokens: [f5a64edab9d8055dec8baf94ca21388ddd571e9575d31f8b9f55b9921575434e], may: [serve ledger]}
  kv-ci:
    tokens: [592b7cc84944289b17b0c06021bbf0a646c4a6fce31ef71f9621a6152abdbe30 until 2099-01-01, 2b4699fbbf88cac29d35b2016c71b45d14b522170a3dbd7346ff3c80d1e68ed8]
    may: [operate kv, write routes/kv*, purge kv.example]
  agents: {tokens: [cc4d784b8a6a08a259b0ec2778ef5d8909162ad36b8580603e71c382f078d694], may: [serve rooms, serve web, serve counters, serve tenants, serve pages, serve carts, serve notes, serve shop, serve drafts]}
  former: {tokens: [4f0810e73d5b007f118abd93a7de474e8715e56b0a20ad7fc01c455e8d0e20b6 until 2020-01-01], may: [admin]}
  reader: {tokens: [f2e6a884d06826b2906003b1005e7c196df2efaad2e69d44ba9d1ded4805c524], may: ['call led*']}
