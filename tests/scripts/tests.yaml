# Tests of `every.lua`, for `mandoline proxy test`.
config: proxy.yaml
lookups: {plans: {acme: gold}}
tests:
  - name: a request has its fields, and gets its headers, job and key
    request:
      url: 'http://a.example/carts/1?q=2'
      method: POST
      headers: {cookie: shop=tea, x-forged: '1'}
      client: 10.0.0.1
      body: '{"id": "c7"}'
    times: 2
    expect:
      route: carts
      job: next
      group: next
      key: '1'
      tags: [seen]
      headers:
        x-seen: POST /carts/1 q=2 a.example 10.0.0.1 carts carts
        x-lines: a, b
        x-forged: null
        x-found: teanilstring2
        x-body: '{"id": "c7"}c7'
        x-count: '11'
        x-plan: gold
        x-cache-key: /carts/1?
  - name: a response has its fields
    request: {url: 'http://a.example/carts/1?q', method: PUT, headers: {cookie: shop=tea}, body: '{"id": "c7"}'}
    response: {status: 200, headers: {server: a}}
    expect: {status: 201, response_headers: {x-status: '200', server: null}}
  - name: a script answers
    request: {url: 'http://a.example/carts/answer'}
    expect: {status: 418, text: "no\n", response_headers: {x-why: tea}}
  - name: a script redirects
    request: {url: 'http://a.example/carts/moved'}
    expect: {status: 308, response_headers: {location: 'https://a.example/'}}
  - name: a script redirects with the usual status
    request: {url: 'http://a.example/carts/old'}
    expect: {status: 302}
