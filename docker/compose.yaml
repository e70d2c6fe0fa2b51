# A single node with a data volume. The image has its own health check.
# LEVERET_PASSWORD=… docker compose -f docker/compose.yaml up
services:
  leveret:
    image: leveret:latest
    build:
      context: ..
      dockerfile: docker/Dockerfile
    ports:
      - "5672:5672" # AMQP
      - "15672:15672" # HTTP API
      - "127.0.0.1:15692:15692" # metrics
    environment:
      # The administrator that is created on first boot, instead of guest.
      LEVERET_DEFAULT_USER: admin
      LEVERET_DEFAULT_PASS: ${LEVERET_PASSWORD:?set LEVERET_PASSWORD}
    volumes:
      - data:/var/lib/leveret
    ulimits:
      nofile: ${LEVERET_FILES:-65536}
    stop_grace_period: 30s
    restart: unless-stopped

volumes:
  data:
