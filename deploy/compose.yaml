# Three nodes and a schema registry for development, without TLS or logins:
#   docker compose -f deploy/compose.yaml up --wait
#
#   from other containers of this file   kauri-1:9092,kauri-2:9092,kauri-3:9092
#   from the host                        127.0.0.1:19092,127.0.0.1:19093,127.0.0.1:19094
#   the console                          http://127.0.0.1:9080
#   the schema registry                  http://registry:8081, and from the host http://127.0.0.1:8081
#
# The ports are published on loopback only, because whoever reaches one may do everything. See docs/operations/containers.md.
x-node: &node
  build:
    context: ..
    dockerfile: deploy/Containerfile
  restart: unless-stopped
  # Allow time to hand over leaderships and write a final checkpoint.
  stop_grace_period: 60s
  healthcheck: &healthcheck
    test: [CMD, kauri, topic, list, --timeout, "3"]
    interval: 5s
    timeout: 5s
    start_period: 60s

x-settings: &settings
  KAURI_INSECURE: "true"
  KAURI_NODES: 1=kauri-1:9192,2=kauri-2:9192,3=kauri-3:9192
  KAURI_LISTENERS: INSIDE://:9092,OUTSIDE://:9094
  KAURI_CONSOLE_REGISTRY: http://registry:8081

services:
  kauri-1:
    <<: *node
    environment:
      <<: *settings
      KAURI_NODE: "1"
      KAURI_ADVERTISED_LISTENERS: INSIDE://kauri-1:9092,OUTSIDE://127.0.0.1:19092
    ports: ["127.0.0.1:19092:9094", "127.0.0.1:9080:9080"]
    volumes: ["kauri-1:/var/lib/kauri"]

  kauri-2:
    <<: *node
    environment:
      <<: *settings
      KAURI_NODE: "2"
      KAURI_ADVERTISED_LISTENERS: INSIDE://kauri-2:9092,OUTSIDE://127.0.0.1:19093
    ports: ["127.0.0.1:19093:9094"]
    volumes: ["kauri-2:/var/lib/kauri"]

  kauri-3:
    <<: *node
    environment:
      <<: *settings
      KAURI_NODE: "3"
      KAURI_ADVERTISED_LISTENERS: INSIDE://kauri-3:9092,OUTSIDE://127.0.0.1:19094
    ports: ["127.0.0.1:19094:9094"]
    volumes: ["kauri-3:/var/lib/kauri"]

  registry:
    <<: *node
    command: [registry, --listen, "0.0.0.0:8081", --insecure, --allow-host, registry]
    environment:
      KAURI_BOOTSTRAP: kauri-1:9092,kauri-2:9092,kauri-3:9092
      KAURI_REGISTRY: http://127.0.0.1:8081
    ports: ["127.0.0.1:8081:8081"]
    healthcheck:
      <<: *healthcheck
      test: [CMD, kauri, schema, level, "", --timeout, "3"]

volumes:
  kauri-1:
  kauri-2:
  kauri-3:
