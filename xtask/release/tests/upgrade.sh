#!/usr/bin/env bash
# Upgrades three members under load as docs/guides/install.md says, with Raft and on PostgreSQL, and makes the mistakes
# that an operator could make. The next release is built from upgrade/next.patch, unless STENTOR_TEST_NEXT names it.
[[ -n ${STENTOR_TEST_NEXT:-} ]] || STENTOR_TEST_NEXT=$("$(dirname "$0")/upgrade/build.sh") || exit
export STENTOR_TEST_NEXT

time_limit=1200
# shellcheck source=xtask/release/lib/test.sh
source "$(dirname "$0")/../lib/test.sh"
require curl jq

old=stentor new=$STENTOR_TEST_NEXT
db=postgres://stentor@127.0.0.1/stentor
export ETCDCTL_ENDPOINTS=127.0.0.1:23791,127.0.0.1:23792,127.0.0.1:23793 ETCDCTL_COMMAND_TIMEOUT=30s

# on MEMBER ARGUMENT...: runs stentorctl with only that member.
on() {
    ETCDCTL_ENDPOINTS=127.0.0.1:2379$1 stentorctl "${@:2}"
}

sql() {
    as_postgres psql --no-align --tuples-only "$db" -c "$1"
}

# start MEMBER PROGRAM [FLAG...]: its output goes to MEMBER.log. The log is short, so that members need snapshots.
start() {
    local client=http://127.0.0.1:2379$1 peer=http://127.0.0.1:2380$1 replication=(--journal "$db")
    [[ $mode == postgresql ]] || replication=(--listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer"
        --initial-cluster "m1=http://127.0.0.1:23801,m2=http://127.0.0.1:23802,m3=http://127.0.0.1:23803"
        --snapshot-catchup-entries 100)
    "$2" --name "m$1" --listen-client-urls "$client" --advertise-client-urls "$client" "${replication[@]}" \
        --snapshot-count 10 "${@:3}" >"$tmp/$1.log" 2>&1 &
    pids[$1]=$!
}

stop() {
    kill "${pids[$1]}"
    wait "${pids[$1]}" || (($? == 128 + 15)) || fail "member $1 has failed"
}

# resume MEMBER PROGRAM: starts a member, and waits until the cluster is healthy and has taken more writes.
resume() {
    start "$@"
    # On PostgreSQL, `--cluster` knows only the members that run.
    poll 120 stentorctl endpoint health
    await_writes 30
}

# install MEMBER PROGRAM
install() {
    stop "$1"
    resume "$@"
}

# await_writes COUNT
await_writes() {
    poll 180 has_acknowledged $(($(wc -l <acknowledged) + $1))
}

has_acknowledged() {
    (($(wc -l <acknowledged) >= $1))
}

# has_version MEMBER VERSION
has_version() {
    curl --silent "http://127.0.0.1:2379$1/metrics" | grep --line-regexp "stentor_cluster_version $2"
}

# Waits until the log lacks the entries that a stopped member needs.
outrun() {
    if [[ $mode == raft ]]; then
        await_writes 250
    else
        poll 180 is_trimmed "$(sql 'SELECT position FROM stentor_heads')"
    fi
}

# is_trimmed POSITION: a snapshot is due once the rows are larger than the store, so this adds one that stores nothing.
is_trimmed() {
    stentorctl del "$(printf '%050000d' 0)" && (($(sql 'SELECT min(position) FROM stentor_rows') > $1 + 1))
}

has_received_snapshot() {
    grep --quiet 'switched to the received store' "$tmp/$1.log" || fail "member $1 hasn't received a snapshot"
}

has_ended() {
    ! kill -0 "${pids[$1]}"
}

# is_refused MEMBER [FLAG...]: the old release must exit without serving, and advise nothing but a newer one.
is_refused() {
    start "$1" $old "${@:2}"
    poll 60 has_ended "$1"
    ! wait "${pids[$1]}" || fail "the old release has exited without an error"
    tail -n 1 "$tmp/$1.log" |
        grep -E 'run (that version|a newer version|the same release)|use the version that wrote' ||
        fail "the old release doesn't ask for a newer one"
    ! grep -E 'ready to serve|damaged|delete|force-new-cluster|must be restarted' "$tmp/$1.log" ||
        fail "the old release has served, or has given bad advice"
}

# Starts a watcher on each member and one on all of them, and writers that record what was acknowledged.
start_load() {
    local number
    stentorctl watch --prefix '' --rev 2 --write-out json >events.all 2>>"$tmp/watchers.log" &
    watchers=($!) writers=()
    for number in 1 2 3; do
        ETCDCTL_ENDPOINTS=127.0.0.1:2379$number stentorctl watch --prefix '' --rev 2 --write-out json \
            >"events.$number" 2>>"$tmp/watchers.log" &
        watchers+=($!)
        write "$number" >>acknowledged 2>>"$tmp/writers.log" &
        writers+=($!)
    done
}

# write NAME: a write may fail when its member stops, or while there is no leader.
write() {
    local count=0 response
    until [[ -e stop ]]; do
        count=$((count + 1))
        response=$(stentorctl put "key$((count % 20))" "$1-$count" --write-out json) || continue
        echo "{\"value\": \"$1-$count\", \"response\": $response}"
    done
}

# events FILE: prints the revision and the value of each event.
events() {
    jq --raw-output '.Events[]?.kv | "\(.mod_revision) \(.value | @base64d)"' "$1"
}

# has_all_events FILE REVISION
has_all_events() {
    diff <(seq 2 "$2") <(events "$1" | cut -d ' ' -f 1)
}

check_load() {
    local revision file lost
    touch stop
    wait "${writers[@]}"
    revision=$(stentorctl put last write --write-out json | jq .header.revision)
    for file in events.*; do poll 60 has_all_events "$file" "$revision"; done
    kill "${watchers[@]}"
    for file in events.?; do diff <(events events.all) <(events "$file"); done
    lost=$(jq --raw-output '"\(.response.header.revision) \(.value)"' acknowledged | sort |
        comm -23 - <(events events.all | sort))
    [[ -z $lost ]] || fail "acknowledged writes are lost: $lost"
    stentorctl endpoint hashkv --rev "$revision" --write-out json |
        jq --exit-status 'map(.HashKV.hash) | length == 3 and (unique | length == 1)' >/dev/null ||
        fail "the members differ"
    step "$(wc -l <acknowledged) writes were acknowledged, and each watcher has all $((revision - 1)) events in order"
}

start_postgres
$old journal create --journal $db

for mode in raft postgresql; do
    mkdir "$tmp/$mode"
    cd "$tmp/$mode"
    step "$mode: start the old release, and take a backup"
    for member in 1 2 3; do start $member $old; done
    poll 120 stentorctl endpoint health
    start_load
    await_writes 30
    on 1 snapshot save before.snap >/dev/null

    step "upgrade two members: the new kind of entry is refused"
    install 1 "$new"
    install 2 "$new"
    ! on 1 defrag 2>refusal || fail "the new kind of entry was accepted"
    grep 'needs cluster version 3' refusal

    step "go back on one member, and upgrade it again"
    install 2 $old
    install 2 "$new"

    step "the last old member is down for a while, and catches up by a snapshot of the new release"
    stop 3
    outrun
    resume 3 $old
    has_received_snapshot 3
    has_version 1 2 >/dev/null || fail "the version has risen too early"

    step "upgrade the last member while another one is down: the new kind of entry works"
    stop 1
    stop 3
    start 3 "$new"
    poll 120 has_version 3 3
    poll 120 on 3 endpoint health
    on 3 defrag

    step "the old release is refused with the data of the member that was down, and with none"
    is_refused 1
    is_refused 1 --data-dir empty
    outrun
    is_refused 1
    is_refused 1 --data-dir empty
    resume 1 "$new"
    has_received_snapshot 1

    step "the old release refuses the new data, after a crash and after a stop"
    on 2 defrag
    kill -KILL "${pids[2]}"
    wait "${pids[2]}" 2>/dev/null || true
    is_refused 2
    resume 2 "$new"
    stop 2
    is_refused 2
    resume 2 "$new"

    check_load
    for member in 1 2 3; do
        on $member endpoint status --write-out json | grep --quiet 'defragmentations: 2' ||
            fail "member $member lacks the effect of a new entry"
    done
    ! compgen -G '*/damaged.*' || fail "a member has set its data aside"

    step "a relay can go back at any time"
    for program in "$new" $old; do
        "$program" relay --source http://127.0.0.1:23791 --data-dir relay --listen-client-urls http://127.0.0.1:23794 \
            --advertise-client-urls http://127.0.0.1:23794 >"$tmp/4.log" 2>&1 &
        pids[4]=$!
        poll 60 on 4 get last
        [[ $program == "$old" ]] || poll 60 has_version 4 3
        stop 4
    done

    step "go back by restoring a backup, which must be from before the upgrade"
    on 1 snapshot save after.snap >/dev/null
    for member in 1 2 3; do stop $member; done
    for backup in before after; do stentorctl snapshot restore $backup.snap --data-dir $backup >/dev/null; done
    if [[ $mode == raft ]]; then
        is_refused 1 --data-dir after
        start 1 $old --data-dir before --initial-cluster m1=http://127.0.0.1:23801
    else
        ! $old journal restore --journal $db --journal-cluster restored --data-dir after ||
            fail "the old release has restored the new backup"
        $old journal restore --journal $db --journal-cluster restored --data-dir before
        start 1 $old --data-dir before --journal-cluster restored
    fi
    poll 120 on 1 endpoint health
    [[ -n $(on 1 get key1) && -z $(on 1 get last) ]] || fail "the restored cluster lacks the data of the backup"
    stop 1
done
