# One member of a raftkv cluster, compiled (docs/performance.md). Two stages: wheels and a virtual environment are made in
# the first, the second holds that environment and nothing that builds.
#
#   docker build -t raftkv:local .                                  needs the registry, PyPI and Debian's packages
#   docker build -t raftkv:local \
#     --build-arg BASE_IMAGE=my-base --build-arg WHEELS=dist/wheels .   needs none, see docs/reference/operations.md
#
# The base provides python3 (3.13 or newer) with venv; both stages use the same one, because the environment's interpreter
# is a link into it. Members need no library that lacks a build for the newest Python.
ARG BASE_IMAGE=python:3.15-slim-trixie

FROM ${BASE_IMAGE} AS build
# The classic builder leaves this stage behind: docker image prune --filter label=raftkv.stage=build
LABEL raftkv.stage="build"
# A folder of the build context with finished wheels of raftkv and all it needs; nothing is downloaded then.
ARG WHEELS=""
# 0: plain Python, which is built in seconds instead of minutes, and slower.
ARG COMPILE=1
# Python's own images have its headers; Debian has them in a package.
RUN if [ -z "${WHEELS}" ] && [ "${COMPILE}" = 1 ]; then \
      apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends gcc libc6-dev \
        $(test "$(command -v python3)" != /usr/bin/python3 || echo python3-dev) >/dev/null; \
    fi
WORKDIR /build
COPY . .
# pip is removed from the environment: a member installs nothing. Links in /opt/raftkv/bin point to the base's python3.
RUN python3 -m venv /opt/raftkv \
 && if [ -z "${WHEELS}" ]; then \
      RAFTKV_COMPILE="${COMPILE}" /opt/raftkv/bin/pip wheel --no-cache-dir --constraint constraints.txt --wheel-dir /wheels '.[server,table]'; \
    fi \
 && /opt/raftkv/bin/pip install --no-cache-dir --no-index --find-links "${WHEELS:-/wheels}" 'raftkv[server,table]' \
 && /opt/raftkv/bin/pip uninstall --yes --quiet setuptools pip

FROM ${BASE_IMAGE}
LABEL org.opencontainers.image.title="raftkv" \
      org.opencontainers.image.description="A Raft consensus key-value store" \
      org.opencontainers.image.licenses="Apache-2.0"
# 1: with kubectl, for `raftkv job dispatch kubernetes`. Members do not need it.
ARG KUBECTL=0
RUN if [ "${KUBECTL}" = 1 ]; then \
      apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends kubernetes-client >/dev/null \
      && rm -rf /var/lib/apt/lists/*; \
    fi
# The directory exists with its owner before VOLUME, so that a named volume is created with that owner.
RUN groupadd --gid 10001 raftkv \
 && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /var/lib/raftkv --shell /usr/sbin/nologin raftkv \
 && install -d -o 10001 -g 10001 -m 0700 /var/lib/raftkv
COPY --from=build /opt/raftkv /opt/raftkv
ENV PATH=/opt/raftkv/bin:/usr/local/bin:/usr/bin:/bin \
    PYTHONUNBUFFERED=1 \
    RAFTKV_DATA_DIR=/var/lib/raftkv \
    RAFTKV_LISTEN=*:2379 \
    RAFTKV_LISTEN_PEER=*:2380
USER 10001:10001
# A raftkv.toml mounted here is found without being named.
WORKDIR /etc/raftkv
VOLUME /var/lib/raftkv
EXPOSE 2379 2380
# A start replays the log and may take a while with much data; only after start-period do failures count.
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s --retries=3 \
  CMD ["raftkv", "health", "--endpoints", "127.0.0.1:2379", "--timeout", "2"]
# No init process: the daemon handles SIGTERM as PID 1 and starts no children. The signal is blocked until the
# interpreter has started; otherwise process 1 would lose it.
ENTRYPOINT ["env", "--block-signal=TERM", "raftkv"]
CMD ["serve"]
