# Tidelog on one machine: Postgres, two engines (each is the standby of the other), a projector, the dashboard at
# http://localhost:8377, and a worker that runs deploy/example/shop.py.
#
#   docker compose run --rm tidelog monitor token admin --scopes all   # prints a token for the dashboard
#   docker compose up --build --detach
#   docker compose run --rm tidelog enqueue send-invoice --queue billing --payload '{"order_id": "42"}'
#   docker compose run --rm tidelog jobs
#   docker compose down            # with --volumes to delete all data
#
# To keep the log in Kafka, add a second file to each command:
#
#   docker compose -f docker-compose.yml -f docker-compose.kafka.yml up --build --detach
#
# Roles wait for what they need. `depends_on` only keeps their logs quiet, and lets `up --wait` work.
name: tidelog

x-tidelog: &tidelog
  # `init` builds it; it is in no registry. Services that build the same tag in parallel make Compose fail.
  image: tidelog:local
  pull_policy: never
  environment:
    TIDELOG_POSTGRES: postgresql://shop:shop@postgres:5432/shop
  restart: unless-stopped
  # Process 1 ignores a signal for which it has no handler yet, and `tidelog` has none while Python starts: a stop
  # in that second would wait for the kill. Docker's own init passes every signal on at once.
  init: true
  # Twice a worker's grace time, so that it is not killed while it finishes or returns jobs.
  stop_grace_period: 60s

services:
  postgres:
    image: postgres:17
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD: shop
      POSTGRES_DB: shop
    ports:
      - "127.0.0.1:15432:5432"
    volumes:
      - postgres:/var/lib/postgresql/data
    healthcheck:
      test: ["CMD", "pg_isready", "--username", "shop", "--dbname", "shop"]
      interval: 5s
      timeout: 5s
      retries: 12
      start_period: 30s
    restart: unless-stopped

  # Creates the topics and the schemas, and ends.
  init:
    <<: *tidelog
    build: &build
      context: .
      dockerfile: deploy/Dockerfile
    command: ["init"]
    restart: on-failure
    depends_on:
      postgres: { condition: service_healthy }

  engine:
    <<: *tidelog
    command: ["engine"]
    depends_on: &initialised
      init: { condition: service_completed_successfully }
    deploy:
      replicas: 2
    healthcheck: &healthcheck
      # Not only that the log answers: an engine that hangs leaves commands undecided.
      test: ["CMD", "tidelog", "doctor", "--only", "log,lag"]
      interval: 30s
      timeout: 30s # doctor gives up after 15 s, and says why
      retries: 3
      start_period: 30s

  projector:
    <<: *tidelog
    command: ["projector"]
    depends_on: *initialised
    healthcheck:
      <<: *healthcheck
      # And one that hangs leaves Postgres more than a minute behind.
      test: ["CMD", "tidelog", "doctor", "--only", "log,postgres,projection"]

  worker:
    <<: *tidelog
    command: ["worker", "shop:app", "--concurrency", "20"]
    depends_on: *initialised
    volumes:
      - ./deploy/example:/app:ro
    healthcheck:
      <<: *healthcheck
      # And a worker that hangs or is stopped does not respond.
      test: ["CMD", "tidelog", "doctor", "--only", "log,worker"]

  # Starts as soon as there is a token.
  monitor:
    <<: *tidelog
    command: ["monitor", "--host", "0.0.0.0"]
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
  postgres:
  access: # the tokens of the dashboard
