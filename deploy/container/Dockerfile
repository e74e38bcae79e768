# One image for prismd, prism-agent, prism-gateway and prismctl. `make image` builds it from the Debian
# package in dist/, and adds gVisor from Debian 13. BASE is Debian 12 or 13, or Ubuntu 24.04.
ARG BASE=docker.io/library/debian:bookworm-slim
FROM ${BASE} AS base

# A fixed id, so that volumes can be prepared for it. The package would choose one.
RUN groupadd --system --gid 8008 prism \
 && useradd --system --uid 8008 --gid prism --home-dir /var/lib/prism --shell /usr/sbin/nologin prism \
 && install -d -o prism -g prism -m 700 /var/lib/prism

# `build.sh --check` builds only the stage above, which needs no package.
FROM base

# The package has compiled libraries for several versions of Python. The image needs one of them. And it creates a key,
# which must be another one for each cluster.
RUN --mount=type=bind,target=/context \
    apt-get update -q \
 && DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends \
      iproute2 nftables tini /context/prism-sandboxes.deb \
 && install -D /context/gvisor/usr/bin/runsc /usr/local/lib/prism/runsc \
 && cp /context/gvisor/usr/share/doc/runsc/copyright /usr/local/lib/prism/runsc.copyright \
 && /usr/local/lib/prism/runsc --version \
 && site=$(/opt/prism/bin/python3 -c 'import site; print(site.getsitepackages()[0])') \
 && find /opt/prism/lib -mindepth 1 -maxdepth 1 ! -path "${site%/*}" -exec rm -r {} + \
 && apt-get clean \
 && rm -rf /etc/prism/secrets.key /var/lib/apt/lists/* /var/log/*.log /var/log/apt

ENV PRISM_DATA_DIR=/var/lib/prism
VOLUME /var/lib/prism
WORKDIR /var/lib/prism
# The agent needs root: run it with --user=0 --privileged.
USER 8008:8008
# Control nodes, clients, agents, the gateway, and metrics with health checks.
EXPOSE 4200 8008 7117 7118 8080 9420 9421
# The first process of a container must reap the processes that others leave.
ENTRYPOINT ["/usr/bin/tini", "--"]
CMD ["prismctl", "--help"]
