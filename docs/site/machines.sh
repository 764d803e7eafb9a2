# shellcheck shell=bash disable=SC2154,SC2034
# The stage for pages that use the package: Debian 12 machines with systemd, on which the user `reader` may use sudo and ssh.

# shellcheck source=xtask/release/lib/machines.sh
source "$repo/xtask/release/lib/machines.sh"
[[ -f ${STENTOR_TEST_DEB:-} ]] || fail "set STENTOR_TEST_DEB to the absolute path of the package"
require ssh-keygen
ssh-keygen -q -t ed25519 -N '' -f "$tmp/id_ed25519"

declare -A addresses=([m1]=10.0.0.1 [m2]=10.0.0.2 [m3]=10.0.0.3 [s1]=10.0.0.21 [s2]=10.0.0.22 [s3]=10.0.0.23
    [admin]=10.0.0.10 [laptop]=10.0.0.11)

# machines NAME...: runs the following commands on each of these machines.
machines() {
    local name
    for name; do
        [[ -d $tmp/machines/$name ]] || new_machine "$name"
    done
    current=("$@")
}

new_machine() {
    local root=$tmp/machines/$1/root name
    boot "$1" "${addresses[$1]}"
    on "$1" useradd --create-home --shell /bin/bash --password '*' reader
    echo 'reader ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/reader"
    echo 'APT::Get::Assume-Yes "true";' >"$root/etc/apt/apt.conf.d/yes"
    # As on a new Debian, the machine's own name stands for a loopback address.
    printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "$1" >"$root/etc/hosts"
    for name in "${!addresses[@]}"; do
        [[ $name == "$1" ]] || echo "${addresses[$name]} $name" >>"$root/etc/hosts"
    done
    install -D -m 600 -t "$root/home/reader/.ssh" "$tmp/id_ed25519"
    cp "$tmp/id_ed25519.pub" "$root/home/reader/.ssh/authorized_keys"
    printf 'StrictHostKeyChecking no\nLogLevel error\n' >"$root/home/reader/.ssh/config"
    cp "$STENTOR_TEST_DEB" "$root/home/reader"
    on "$1" chown -R reader: /home/reader
    on "$1" systemctl start ssh
}

# lose_disk NAME...: kills the servers, and gives them empty file systems.
lose_disk() {
    local name
    for name; do
        on "$name" systemctl kill --signal KILL stentor
        on "$name" systemctl stop stentor
        on "$name" mount -t tmpfs -o mode=755 tmpfs /var/lib/stentor
    done
}

# lose_machine NAME: leaves nothing of Stentor.
lose_machine() {
    on "$1" systemctl disable --now stentor
    on "$1" apt purge stentor
    on "$1" rm -rf /etc/stentor /var/lib/stentor /var/backups/stentor /home/reader/stentor.deb
}

# take_nightly_backup NAME: a member makes up for a missed backup when it starts.
take_nightly_backup() {
    on "$1" sh -c 'rm /var/backups/stentor/*.snap && systemctl restart stentor'
    poll 60 on "$1" sh -c 'ls /var/backups/stentor/*.snap'
    healthy
}

strangers_are_refused() {
    local name get='curl --silent --max-time 10 --cacert certs/ca.crt'
    for name in m1 m2 m3; do
        poll 60 run "$get --fail --cert certs/root/tls.crt --key certs/root/tls.key https://$name:2379/health"
        ! run "$get --fail http://$name:2379/version" || fail "$name serves clients without TLS"
        ! run "$get https://$name:2379/version" || fail "$name serves clients without a certificate"
        ! run "$get https://$name:2380/version" || fail "the peer port of $name is open without a certificate"
        ! run "$get --cert certs/prometheus/tls.crt --key certs/prometheus/tls.key https://$name:2380/version" ||
            fail "the peer port of $name is open to a client"
    done
}

production_works() {
    strangers_are_refused
    run 'ETCDCTL_ENDPOINTS=m1:2379 ETCDCTL_CERT_DIR=certs/prometheus stentorctl get / 2>&1 || true' |
        grep -E 'permission denied|user name not found' || fail "Prometheus can read keys"
    poll 90 run "curl -s localhost:9090/api/v1/query -d 'query=stentor_snapshot_last_success_timestamp_seconds > 0' |
        jq -e '.data.result | length == 3'"
    run "curl -s localhost:9090/api/v1/rules | jq -e '.data.groups | length > 0'"
}

# Checks that the browser's file opens the console, and that a compacted change can be undone.
# shellcheck disable=SC2016 # The reader's shell expands these.
undo_shows_its_author() {
    run 'curl --silent --fail --cacert certs/ca.crt --cert-type P12 --cert alice.p12:$password \
        https://m1:2379/ui/settings.json | jq -e .is_writable'
    run 'revision=$(stentorctl --cert-dir certs/billing put /billing/currency USD -w json | jq .header.revision)
        stentorctl compaction --physical $revision
        stentorctl --cert-dir certs/alice undo --yes $revision /billing/
        stentorctl history /billing/currency | grep alice'
}

# all_members_have KEY VALUE
all_members_have() {
    local name
    for name in m1 m2 m3; do
        poll 60 run "ETCDCTL_ENDPOINTS=$name:2379 stentorctl get $1 --print-value-only | grep -x $2"
    done
}

has_three_voters() {
    [[ $(run stentorctl member list | grep -c 'started, .*, false$') == 3 ]] || fail "the cluster hasn't three voters"
}

# reconfigure NAME...: gives these members the reader's stentor.yml, and restarts them one at a time.
reconfigure() {
    local name
    for name; do
        run "ssh $name sudo tee /etc/stentor/stentor.yml <stentor.yml >/dev/null"
        on "$name" systemctl restart stentor
        healthy
    done
}

# standby_has KEY VALUE
standby_has() {
    poll 60 run "ETCDCTL_ENDPOINTS=s1:2379 stentorctl get $1 --consistency s --print-value-only | grep -x $2"
}

# Checks that a user of the lost site has its data and its permissions, and no others.
second_site_works() {
    local billing='ETCDCTL_CERT_DIR=certs/billing stentorctl'
    run "$billing get /billing/invoice --print-value-only | grep -x 1"
    run "$billing put /billing/invoice 2"
    run "$billing put /other 1 2>&1 || true" | grep 'permission denied' || fail "authentication is off"
}

old_members_return() {
    local name
    for name in m1 m2 m3; do
        boot "$name"
    done
    for name in m1 m2 m3; do
        poll 60 on "$name" journalctl --boot --unit stentor --grep 'not serving clients'
    done
    healthy
}
