# docker-compose.yml has the log in Kafka. This file adds nothing; it keeps this command of earlier releases working:
#
#   docker compose -f docker-compose.yml -f docker-compose.kafka.yml up --build --detach
services: {}
