---
name: "sh\u00f6p" # a comment
port: 0x1f_90
offset: -7
weight: 1.5e3
enabled: yes
timeout: 1.5s
factor: 115%
networks: 10.0.0.0/8, ::1
routes:
  a: &base {port: '80', networks: [*.example.com, b]}
  b:
    <<: [*base]
    name: |
      two
      lines
  ? c
  : null
