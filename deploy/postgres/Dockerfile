# The Postgres of docker-compose.yml: version 18 for a new volume, and version 17 for a volume that has its data.
FROM postgres:18
# The repository keeps only recent versions of a package, so a pinned one would break the build.
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends postgresql-17 && rm -rf /var/lib/apt/lists/*
COPY start.sh /usr/local/bin/
ENTRYPOINT ["sh", "/usr/local/bin/start.sh"]
CMD ["postgres"]
