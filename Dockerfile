# Builds the same image as `make image`, for pipelines that require a Dockerfile. See docs/development/releasing.md.

ARG RUST_IMAGE=docker.io/library/rust:1.95-bookworm
ARG DEBIAN_IMAGE=docker.io/library/debian:bookworm-slim

FROM ${RUST_IMAGE} AS build
ARG PROFILE=release
WORKDIR /source
RUN apt-get update && apt-get install -y --no-install-recommends musl-tools \
    && rustup target add "$(uname -m)-unknown-linux-musl"
COPY . .
RUN scripts/build "$PROFILE" /binaries

# `--build-context binaries=DIRECTORY` replaces this stage with prebuilt binaries.
FROM scratch AS binaries
COPY --from=build /binaries /

FROM ${DEBIAN_IMAGE} AS assemble
RUN apt-get update && apt-get install -y --no-install-recommends binutils ca-certificates iptables jq nftables
COPY scripts /scripts
COPY --from=binaries / /binaries
WORKDIR /image
RUN /scripts/image /binaries image.tar && tar -xf image.tar \
    && manifest=$(jq -r '.manifests[0].digest | sub(":"; "/")' index.json) \
    && layer=$(jq -r '.layers[0].digest | sub(":"; "/")' "blobs/$manifest") \
    && mkdir /rootfs && tar -xzf "blobs/$layer" --warning=no-timestamp -C /rootfs

FROM scratch
COPY --from=assemble /rootfs /
ENV PATH=/bin
ENTRYPOINT ["/bin/meshd"]
