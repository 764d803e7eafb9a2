# The configuration of stentor.service. Each flag in `man stentor` is a key here.
#
#     sudo -u stentor stentor --config-file /etc/stentor/stentor.yml --check-config
#     sudo systemctl restart stentor
#
# As it is, this file runs a single server that only this machine can reach, on localhost:2379,
# without TLS and without authentication.

data-dir: /var/lib/stentor/data

# Requires TLS and certificates from clients and members, and listens on all addresses. The directory
# has ca.crt, tls.crt and tls.key from `stentorctl cert`, which the user stentor must be able to read.
#cert-dir: /etc/stentor

# The members of a cluster. With certificates, all of them can have the same file. Set this before the
# first start: a server that has data never joins another cluster.
#initial-cluster: m1=https://m1:2380,m2=https://m2:2380,m3=https://m3:2380

# Keeps the data in PostgreSQL instead, with a local store in data-dir. Don't set initial-cluster then. Keep the
# password in a file that only the user stentor can read, in the format of .pgpass. Create a new cluster once:
#     sudo -u stentor stentor journal create --config-file /etc/stentor/stentor.yml
#journal: postgres://stentor@db.example.com/stentor?sslmode=verify-full&passfile=/etc/stentor/pgpass

# How much history to keep, and so how far back clients can read and watch. A client may compact sooner,
# as Kubernetes does. With 0, which is etcd's default, history otherwise grows until the store is full.
auto-compaction-retention: 1h

# Writes are refused when keys, values and their history reach this size. Keep it below
# a third of the disk. Each key also takes about 100 bytes of memory.
#quota-backend-bytes: 8GiB

# Backups, which the server takes and verifies. Copy them to another machine.
#snapshot-dir: /var/backups/stentor
#snapshot-interval: 1d
#snapshot-retention: 7

# Records who changed what, who logged in, and whose calls were refused.
#audit-log: /var/log/stentor/audit.log

# The log is in `journalctl -u stentor`.
#log-level: info
log-format: console
