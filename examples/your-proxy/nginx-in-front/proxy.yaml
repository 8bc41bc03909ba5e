# Mandoline's proxy behind nginx: `mandoline proxy --config proxy.yaml`, with the token in MANDOLINE_TOKEN.
listen: 127.0.0.1:8080
admin: 127.0.0.1:7480
assigners: ['127.0.0.1:7400']
job: web
key: header:x-user
# Believes nginx about the client's address.
forwarded: {trusted: ['127.0.0.1']}
