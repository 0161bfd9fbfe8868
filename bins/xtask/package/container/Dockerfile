# build.sh assembles the build context. See docs/container.md.
ARG BASE=docker.io/library/debian:trixie-slim
FROM $BASE

RUN apt-get update -qq \
    && DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends \
        busybox-static ca-certificates iproute2 mount nftables restic tini \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/*

COPY release/ /usr/local/
COPY entrypoint kubeconfig /usr/local/bin/
COPY config.yaml /etc/kontiki/

LABEL org.opencontainers.image.title="Kontiki" \
      org.opencontainers.image.description="Kubernetes-compatible cluster in one container"

# Holds all cluster state. Pod file systems use overlayfs, which cannot be stacked on the container's own.
VOLUME /var
EXPOSE 6443 7443
ENTRYPOINT ["tini", "--", "entrypoint"]
