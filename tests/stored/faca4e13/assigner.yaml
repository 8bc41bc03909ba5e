listen: 127.0.0.1:35900
peer_listen: 127.0.0.1:35901
data_dir: a
access: {access_file: access.yaml, token_file: tokens/nodes}
operator_token_file: tokens/operators
