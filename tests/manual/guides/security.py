"""What a reader does in Security, and what the text promises."""

from reader import ASK, Reader, expect
from test_kinds import Other, Test


def access(reader: Reader) -> None:
    expect(reader.follow("access init"), "[0-9a-f]{64}", "^carts +serve carts")
    reader.follow("callers:")
    expect(reader.run("mandoline access check access.yaml"), r"^ci +operate carts, write routes/carts\*")
    reader.follow("openssl")
    reader.run(f"""
        ip address add 10.0.0.1 dev lo
        mandoline assigner --init --listen 10.0.0.1:7400 --tls-ca ca.pem --tls-cert node.pem --tls-key node.key \\
          --peer-listen 10.0.0.1:7401 --access-file access/access.yaml --token-file access/nodes.token &
        {ASK} --cacert ca.pem https://10.0.0.1:7400/readyz
        mandoline status --assigners 10.0.0.1:7400 --tls-ca ca.pem --token-file access/operators.token""")


TESTS = [
    Test(access, "manual", ["docs/access.md"]),
]

OTHERS: list[Other] = []
