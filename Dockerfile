# An image with two files in it: the binary, which needs no libraries, no shell and no root, and the public certificate
# authorities, which the proxy needs for issuers and auth services by https.
#
#   docker build -t mandoline .
#   docker run --rm mandoline --help
FROM rust:1.95-slim-bookworm AS build
WORKDIR /source
COPY . .
# The same flags as in `.ci/steps/packages`, which runs the result in an empty folder. Databases for lookups: --features postgres,sqlite
RUN cargo rustc --locked --profile dist -p mandoline-cli --bin mandoline -- -C target-feature=+crt-static
# `mandoline dev` writes to /tmp.
RUN install -D -t /image target/dist/mandoline && install -d -m 1777 /image/tmp && \
    install -D -m 644 -t /image/etc/ssl/certs /etc/ssl/certs/ca-certificates.crt

FROM scratch
COPY --from=build /image /
# Nobody: what it writes goes to volumes that this user may write to.
USER 65532:65532
ENTRYPOINT ["/mandoline"]
