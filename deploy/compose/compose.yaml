# Three members on one machine, for development: `docker compose up --wait`.
# Load the image first, as docs/guides/install.md says, or name yours in STENTOR_IMAGE.
#
# There is no TLS or authentication, so the ports are open only to this machine.
# `docker compose down` keeps the data. With --volumes, it deletes the data and the backups.
name: stentor

x-member: &member
  image: ${STENTOR_IMAGE:-stentor:0.1.0}
  # On Docker Hub, this name isn't ours.
  pull_policy: never
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment:
    STENTOR_INITIAL_CLUSTER: m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380
    STENTOR_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    STENTOR_LISTEN_PEER_URLS: http://0.0.0.0:2380
    STENTOR_AUTO_COMPACTION_RETENTION: 1h
    STENTOR_SNAPSHOT_DIR: /var/backups/stentor
    STENTOR_LOG_FORMAT: console
  healthcheck:
    test: [CMD, stentorctl, endpoint, health]
    interval: 5s
    start_period: 1m

services:
  m1:
    <<: *member
    command: --name m1 --advertise-client-urls http://m1:2379 --initial-advertise-peer-urls http://m1:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/var/lib/stentor", "backups:/var/backups/stentor"]
  m2:
    <<: *member
    command: --name m2 --advertise-client-urls http://m2:2379 --initial-advertise-peer-urls http://m2:2380
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["m2:/var/lib/stentor", "backups:/var/backups/stentor"]
  m3:
    <<: *member
    command: --name m3 --advertise-client-urls http://m3:2379 --initial-advertise-peer-urls http://m3:2380
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["m3:/var/lib/stentor", "backups:/var/backups/stentor"]

volumes:
  m1:
  m2:
  m3:
  backups:
