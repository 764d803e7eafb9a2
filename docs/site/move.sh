# shellcheck shell=bash disable=SC2154,SC2034
# The etcd and the clients of guides/from-etcd.md, which also measure the downtime of the move.
# STENTOR_TEST_MOVE_MB sets how many megabytes of values etcd holds.

megabytes=${STENTOR_TEST_MOVE_MB:-1}

# Starts etcd on a real disk, and fills it with 1,000 values of 1 kB for each megabyte.
start_old_etcd() {
    require etcd etcdctl etcdutl ss
    mkdir "$tmp/lib"
    mount --bind "$tmp/lib" /var/lib
    start etcd --data-dir /var/lib/etcd --max-txn-ops 1000 --quota-backend-bytes 8000000000
    etcd=$!
    poll 60 etcdctl put /registry/pods/a 1
    local n
    for ((n = 0; n < megabytes; n++)); do
        head -c 750000 /dev/urandom | base64 -w 1000 | awk -v n=$n '
            BEGIN { print "" } { print "put /data/" n "/" NR, $0 } END { print "\n" }' |
            etcdctl --command-timeout 1m txn >/dev/null
    done
    run "etcd=$etcd; $(declare -f has_ended systemctl)"
}

# Stands in for systemd, which could only be asked to stop etcd.
systemctl() {
    if [[ $* == *--no-block* ]]; then
        kill -TERM -- "-$etcd"
    else
        until has_ended "$etcd" >/dev/null; do sleep 0.02; done
    fi
}

# Prints the time and the key of each acknowledged write. All keys have a lease, so writes fail if that gets lost.
write() {
    local n lease
    lease=$(stentorctl lease grant 3600 | cut -d ' ' -f 2)
    for ((n = 0; ; n++)); do
        [[ ! -e enough ]] || break
        ! stentorctl put "/registry/log/$n" $n --lease "$lease" >/dev/null || echo "$EPOCHREALTIME /registry/log/$n"
        sleep 0.05
    done
}

# Prints the time and the content of each response. etcdctl never lists: it exits if the Go client can't resume.
watch() {
    local line
    etcdctl watch /registry/log/ --prefix --rev 1 -w json | while read -r line; do echo "$EPOCHREALTIME $line"; done
}

has_lines() {
    (($(wc -l <"$1") >= $2))
}

start_clients() {
    touch written watched
    write >written 2>"$tmp/writer.log" &
    writer=$!
    start "$(declare -f watch); watch >watched"
    poll 60 has_lines watched 20
}

has_watched_everything() {
    diff <(cut -d ' ' -f 2- watched | jq -cS '.Events[].kv') \
        <(etcdctl get /registry/log/ --prefix --sort-by MODIFY -w json | jq -cS '.kvs[]')
}

# longest_pause FILE
longest_pause() {
    awk 'NR > 1 && $1 - last > max { max = $1 - last } { last = $1 } END { printf "%.1f s", max }' "$1"
}

# Checks that the clients have continued and have lost nothing, and reports their downtime.
check_clients() {
    unset "running[$etcd]"
    poll 60 has_lines written $(($(wc -l <written) + 20))
    touch enough
    wait "$writer"
    # The Go client waits up to two minutes between attempts to connect.
    poll 180 has_watched_everything
    etcdctl get /registry/log/ --prefix --keys-only >stored
    ! cut -d ' ' -f 2 written | grep -vxFf stored || fail "these acknowledged writes were lost"
    (($(etcdctl get /data/ --prefix --limit 1 -w json | jq .count) == megabytes * 1000)) || fail "keys were lost"
    step "Downtime with $megabytes MB of values in a file of $(du -m /var/lib/etcd/member/snap/db | cut -f 1) MiB:" \
        "writer $(longest_pause written), watcher $(longest_pause watched)"
}
