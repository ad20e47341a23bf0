# Tidelog on one machine: Kafka as the log, Postgres for the tables, two engines, a projector, the dashboard at
# http://localhost:8377, and the worker, the observer and the Faust application of deploy/example.
#
#   docker compose run --rm tidelog monitor token admin --scopes all   # prints a token for the dashboard
#   docker compose up --build --detach
#   docker compose run --rm tidelog enqueue send-invoice --queue billing --payload '{"order_id": "42"}'
#   docker compose run --rm tidelog jobs
#   docker compose down            # with --volumes to delete all data
#
# If the volume `postgres` has a log, `up` stops. Keep it there with deploy/docker-compose.postgres.yml, or move it
# to Kafka permanently with `docker compose run --rm --build init init --move-log`. See docs/runbooks/upgrading.md.
#
# Roles wait for what they need. `depends_on` only keeps their logs quiet, and lets `up --wait` work.
name: tidelog

x-tidelog: &tidelog
  # `init` builds it; it is in no registry. Services that build the same tag in parallel make Compose fail.
  image: tidelog:local
  pull_policy: never
  environment:
    TIDELOG_LOG: kafka://kafka:9092
    # The user, password and database. A volume of release 0.1.0 needs EXAMPLE_DATABASE=tidelog.
    TIDELOG_POSTGRES: postgresql://${EXAMPLE_DATABASE:-shop}:${EXAMPLE_DATABASE:-shop}@postgres:5432/${EXAMPLE_DATABASE:-shop}
  restart: unless-stopped
  # For services that replace the image's entry point: as process 1, Python would lose a stop during its start.
  init: true
  # Twice a worker's grace time, so that it is not killed while it finishes or returns jobs.
  stop_grace_period: 60s

services:
  kafka:
    image: apache/kafka:4.4.0
    environment:
      KAFKA_NODE_ID: "1"
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka:9093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093,HOST://:19092
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092,HOST://localhost:19092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,HOST:PLAINTEXT
      KAFKA_INTER_BROKER_LISTENER_NAME: PLAINTEXT
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
      # One broker only: three of each is the default, and what production wants.
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: "1"
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: "1"
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: "1"
      # Without replicas, only the disk protects against a power failure. This covers Kafka's own topics too.
      KAFKA_LOG_FLUSH_INTERVAL_MESSAGES: "1"
      KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS: "0"
      # A client that dies within its own transaction holds up its partitions until the broker looks again.
      KAFKA_TRANSACTION_ABORT_TIMED_OUT_TRANSACTION_CLEANUP_INTERVAL_MS: "1000"
      KAFKA_LOG_DIRS: /var/lib/kafka/data
    ports:
      - "127.0.0.1:19092:19092"
    volumes:
      - kafka:/var/lib/kafka/data
    healthcheck:
      test: ["CMD", "/opt/kafka/bin/kafka-broker-api-versions.sh", "--bootstrap-server", "localhost:9092"]
      interval: 10s
      timeout: 10s
      retries: 12
      start_period: 60s
    restart: unless-stopped
    stop_grace_period: 30s

  postgres:
    build: deploy/postgres # Postgres 18, which also opens a volume of version 17
    environment:
      POSTGRES_USER: ${EXAMPLE_DATABASE:-shop}
      POSTGRES_PASSWORD: ${EXAMPLE_DATABASE:-shop}
      POSTGRES_DB: ${EXAMPLE_DATABASE:-shop}
    ports:
      - "127.0.0.1:15432:5432"
    volumes:
      - postgres:/var/lib/postgresql
    healthcheck:
      # Over TCP: while it creates the database, the image runs a temporary server on the socket alone.
      test: ["CMD", "pg_isready", "--host", "127.0.0.1", "--username", "${EXAMPLE_DATABASE:-shop}"]
      interval: 5s
      timeout: 5s
      retries: 12
      start_period: 30s
    restart: unless-stopped

  # Creates the topics and the schemas, and ends. It finishes a move that was interrupted, but begins none.
  init:
    <<: *tidelog
    build: &build
      context: .
      dockerfile: deploy/Dockerfile
    pull_policy: build # even without --build: the image of an earlier release has the same tag
    command: ["init", "--finish-move", "--skip-indexes"]
    restart: on-failure:5 # with a limit, so that `up` reports a refusal
    depends_on:
      kafka: { condition: service_healthy }
      postgres: { condition: service_healthy }

  engine:
    <<: *tidelog
    command: ["engine", "--metrics", "0.0.0.0:9464"]
    depends_on: &initialised
      init: { condition: service_completed_successfully }
    deploy:
      replicas: 2
    volumes:
      # Each engine locks a store of its own for each partition that it serves or keeps a copy of.
      - stores:/app/.tidelog
    healthcheck: &healthcheck
      # Compose restarts no unhealthy container, so this is readiness. It also fails if the role hangs.
      test: ["CMD", "python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:9464/readyz')"]
      interval: 10s
      timeout: 10s
      retries: 3
      start_period: 60s

  projector:
    <<: *tidelog
    command: ["projector", "--metrics", "0.0.0.0:9464"]
    depends_on: *initialised
    healthcheck: *healthcheck

  worker:
    <<: *tidelog
    command: ["worker", "shop:app", "--concurrency", "20", "--metrics", "0.0.0.0:9464"]
    depends_on: *initialised
    volumes: &example
      - ./deploy/example:/app:ro
    healthcheck: *healthcheck

  observer:
    <<: *tidelog
    command: ["observe", "shop:app", "--metrics", "0.0.0.0:9464"]
    depends_on: *initialised
    volumes: *example
    healthcheck: *healthcheck

  # The Faust application. Its failure rates are at http://localhost:16066/rates/.
  breaker:
    <<: *tidelog
    entrypoint: ["faust"]
    command: ["-A", "breaker", "--datadir", "/tmp/breaker", "worker", "--web-port", "6066"]
    depends_on: *initialised
    ports:
      - "127.0.0.1:16066:6066"
    volumes: *example
    healthcheck:
      <<: *healthcheck
      test: ["CMD", "python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:6066/rates/')"]

  # Starts as soon as there is a token.
  monitor:
    <<: *tidelog
    command: ["monitor", "--host", "0.0.0.0", "--port", "8377"]
    depends_on: *initialised
    ports:
      - "127.0.0.1:8377:8377"
    volumes: &access
      - access:/app/.tidelog
    healthcheck:
      <<: *healthcheck
      test: ["CMD", "python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:8377/readyz')"]

  # For commands by hand: docker compose run --rm tidelog jobs
  tidelog:
    <<: *tidelog
    build: *build # for a `run` before the first `up`
    command: ["queues"]
    volumes: *access
    profiles: ["tools"]
    restart: "no"

volumes:
  kafka:
  postgres:
  stores: # copies of the engines' state, for quick takeovers
  access: # the tokens of the dashboard
