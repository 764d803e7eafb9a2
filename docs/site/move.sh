# shellcheck shell=bash disable=SC2154,SC2034
# The etcd and the clients of guides/from-etcd.md. measure-move.sh uses the same clients.

# Starts etcd, and gives Stentor the configuration of its package.
start_old_etcd() {
    require etcd etcdctl etcdutl ss
    cp -a /etc "$tmp/etc" 2>/dev/null || true
    mount --bind "$tmp/etc" /etc
    install -D "$repo/deploy/systemd/stentor.yml" /etc/stentor/stentor.yml

    start etcd --data-dir /var/lib/etcd
    etcd=$!
    poll 60 etcdctl put /registry/pods/a 1
    run "etcd=$etcd; $(declare -f has_ended systemctl)"
}

# Stands in for systemd. `check_clients` starts Stentor, so that the test owns its process.
systemctl() {
    case $1 in
        disable) kill -TERM -- "-$etcd" ;;
        stop) until has_ended "$etcd" >/dev/null; do sleep 0.02; done ;;
    esac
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
    watch >watched 2>"$tmp/watcher.log" &
    poll 60 has_lines watched 20
}

has_watched_everything() {
    diff <(cut -d ' ' -f 2- watched | jq -cS '.Events[].kv') \
        <(etcdctl get /registry/log/ --prefix --sort-by MODIFY -w json | jq -cS '.kvs[]')
}

# Waits until both clients have gone on. The Go client waits up to two minutes between attempts to connect.
wait_for_clients() {
    poll 60 has_lines written $(($(wc -l <written) + 20))
    poll 180 has_lines watched $(($(wc -l <watched) + 20))
}

# Stops the writer, and checks that no write and no event was lost.
check_nothing_lost() {
    touch enough
    wait "$writer"
    poll 60 has_watched_everything
    etcdctl get /registry/log/ --prefix --keys-only >stored
    ! cut -d ' ' -f 2 written | grep -vxFf stored || fail "these acknowledged writes were lost"
}

check_clients() {
    unset "running[$etcd]"
    start stentor --config-file /etc/stentor/stentor.yml
    wait_for_clients
    check_nothing_lost
}
