# The smallest: for trying.
assigner: {replicas: 1}
proxy: {replicas: 1}
insecure: true
access: {enabled: false}
tls: {secret: ''}
