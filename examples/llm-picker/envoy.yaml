# Envoy sends each request through `mandoline picker`, and then to the model server that the picker names.
#
# The server's address travels as metadata, which no client can set. Do not give the cluster `models` the option
# `use_http_header`: then a client could choose the destination of any request that skips the picker.

static_resources:
  listeners:
    - address:
        socket_address: {address: 127.0.0.1, port_value: 8000}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: chat
                # An answer may begin after minutes.
                stream_idle_timeout: 600s
                # Limits how long a slow client occupies the picker's --body-memory.
                request_timeout: 120s
                upgrade_configs: [{upgrade_type: websocket}]

                route_config:
                  virtual_hosts:
                    - name: chat
                      domains: ["*"]
                      routes:
                        - match: {prefix: /}
                          # The default would end each answer after 15 seconds.
                          route: {cluster: models, timeout: 0s}

                http_filters:
                  - name: envoy.filters.http.ext_proc
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExternalProcessor
                      grpc_service:
                        envoy_grpc: {cluster_name: pickers}
                      failure_mode_allow: false
                      # The picker may answer the head of a request only after its body.
                      message_timeout: 120s
                      processing_mode:
                        request_header_mode: SEND
                        request_body_mode: FULL_DUPLEX_STREAMED
                        request_trailer_mode: SEND
                        response_header_mode: SEND
                        response_body_mode: FULL_DUPLEX_STREAMED
                        response_trailer_mode: SEND
                      metadata_options:
                        forwarding_namespaces: {untyped: [envoy.lb, envoy.lb.subset_hint]}
                        receiving_namespaces: {untyped: [envoy.lb]}
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router

  clusters:
    - name: models
      type: ORIGINAL_DST
      lb_policy: CLUSTER_PROVIDED
      original_dst_lb_config:
        metadata_key:
          key: envoy.lb
          path: [{key: x-gateway-destination-endpoint}]
      # vLLM closes an idle connection after 5 s. A request that is sent just then would fail.
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: {http_protocol_options: {}}
          common_http_protocol_options: {idle_timeout: 4s}
      # By default only 1,024 answers may be in progress.
      circuit_breakers: &many_answers
        thresholds: [{max_connections: 20000, max_pending_requests: 20000, max_requests: 20000}]

    - name: pickers
      load_assignment:
        cluster_name: pickers
        endpoints:
          - lb_endpoints: # one for each picker
              - endpoint:
                  address:
                    socket_address: {address: 127.0.0.1, port_value: 9002}
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: {http2_protocol_options: {}}
      # Envoy must notice a picker that shuts down within the picker's --linger.
      health_checks:
        - grpc_health_check: {service_name: readiness}
          interval: 1s
          no_traffic_interval: 1s
          timeout: 2s
          healthy_threshold: 1
          unhealthy_threshold: 2
      circuit_breakers: *many_answers
