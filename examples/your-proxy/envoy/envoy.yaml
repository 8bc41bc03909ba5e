# Envoy asks Mandoline for the owner of each request's key, and sends the request there. The key is the header x-user.
#
# The owner's address travels as metadata, which no client can set. Do not give the cluster `owner` the option
# `use_http_header`: then a header would choose the destination.

static_resources:
  listeners:
    - address:
        socket_address: {address: 127.0.0.1, port_value: 8000}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: web

                # Runs before routes and filters.
                early_header_mutation_extensions:
                  - name: envoy.http.early_header_mutation.header_mutation
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.http.early_header_mutation.header_mutation.v3.HeaderMutation
                      mutations:
                        - remove: x-envoy-original-dst-host
                        - remove_on_match: {key_matcher: {prefix: mandoline-}}

                route_config:
                  virtual_hosts:
                    - name: web
                      domains: ["*"]
                      routes:
                        - match:
                            prefix: /
                            headers:
                              - {name: x-user, string_match: {exact: ""}, treat_missing_header_as_empty: true}
                          direct_response:
                            status: 400
                            body: {inline_string: "the request has no key: send the header x-user\n"}
                          typed_per_filter_config:
                            envoy.filters.http.ext_authz:
                              "@type": type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthzPerRoute
                              disabled: true
                        - match: {prefix: /}
                          route: {cluster: owner}

                http_filters:
                  - name: envoy.filters.http.ext_authz
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthz
                      failure_mode_allow: false
                      http_service:
                        server_uri: {uri: "http://mandoline", cluster: mandoline, timeout: 10s}
                        path_prefix: /api/v1/jobs/web/owner
                        authorization_request:
                          headers_to_add:
                            - {key: authorization, value: Bearer YOUR-TOKEN}
                            - {key: mandoline-key, value: "%REQ(x-user)%"}
                            - {key: mandoline-count, value: "1"}
                        authorization_response:
                          dynamic_metadata_from_headers:
                            patterns: [{exact: mandoline-owner}]
                        # If the distributor fails, asks the assigner.
                        retry_policy:
                          retry_on: 5xx
                          num_retries: 1
                          # Envoy also takes max_interval as the timeout of each try.
                          retry_back_off: {base_interval: 0.001s, max_interval: 5s}
                          retry_priority:
                            name: envoy.retry_priorities.previous_priorities
                            typed_config:
                              "@type": type.googleapis.com/envoy.extensions.retry.priority.previous_priorities.v3.PreviousPrioritiesConfig
                              update_frequency: 1
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router

                # Mandoline's refusals, such as 401 for a wrong token, are not the client's fault. Only 400 is.
                local_reply_config:
                  mappers:
                    - filter:
                        and_filter:
                          filters:
                            - response_flag_filter: {flags: [UAEX]}
                            - status_code_filter:
                                comparison: {op: GE, value: {default_value: 401, runtime_key: unused}}
                      status_code: 503
                      body: {inline_string: "no owner is known for this key: try again\n"}

  clusters:
    - name: owner
      type: ORIGINAL_DST
      lb_policy: CLUSTER_PROVIDED
      original_dst_lb_config:
        metadata_key:
          key: envoy.filters.http.ext_authz
          path: [{key: mandoline-owner}]

    - name: mandoline
      load_assignment:
        cluster_name: mandoline
        endpoints:
          - priority: 0 # a distributor
            lb_endpoints:
              - endpoint:
                  address:
                    socket_address: {address: 127.0.0.1, port_value: 7600}
          - priority: 1 # an assigner
            lb_endpoints:
              - endpoint:
                  address:
                    socket_address: {address: 127.0.0.1, port_value: 7400}
      # By default only three requests may retry at a time.
      circuit_breakers:
        thresholds: [{max_retries: 1024}]
