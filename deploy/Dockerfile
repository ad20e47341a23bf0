# Every role of Tidelog in one image; the command says which: `engine`, `projector`, `worker MODULE:APP`, `init`.
# Build it from the root of the repository: docker build -f deploy/Dockerfile -t tidelog:local .

FROM python:3.14-slim AS build
WORKDIR /source
COPY pyproject.toml README.md LICENSE ./
COPY docs/schemas docs/schemas
COPY events events
COPY projections projections
COPY services services
# All extras except `embedded`: without TIDELOG_POSTGRES, it would keep jobs on a disk that ends with the container.
RUN python -m venv /opt/tidelog && /opt/tidelog/bin/pip install --no-cache-dir \
    '.[django,faust,fsspec,jwt,kafka,mcp,metrics,monitor,otel,reload,webhook]'

FROM python:3.14-slim
COPY --from=build /opt/tidelog /opt/tidelog
ENV PATH=/opt/tidelog/bin:$PATH PYTHONUNBUFFERED=1
# Debian keeps only the current version of a package, so a pinned one would break the build.
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends tini && rm -rf /var/lib/apt/lists/*
# Some platforms choose another user id, which must be able to read the application.
RUN useradd --system --uid 10001 --create-home --home-dir /app tidelog && chmod 755 /app
USER 10001
# Applications are mounted or copied here: modules of the working directory are found by their names.
WORKDIR /app
# A volume for the engines' stores or the dashboard's tokens gets the owner of this folder.
RUN mkdir .tidelog
# As process 1, Python would lose a SIGTERM during its start. tini passes it on, and reaps the programs that
# handlers leave behind. With -s, it also works below another init, such as Docker's.
STOPSIGNAL SIGTERM
ENTRYPOINT ["tini", "-s", "--", "tidelog"]
CMD ["--help"]
