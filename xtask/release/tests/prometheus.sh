#!/usr/bin/env bash
# Tests the alerts and the dashboard with Prometheus and running servers: no alert fires in normal operation, each one
# fires when its cause is there, and each query of the dashboard returns data. Only the times in the rules are shortened.

# shellcheck disable=SC2034
time_limit=420
# shellcheck source=xtask/release/lib/test.sh
source "$(dirname "$0")/../lib/test.sh"
require prometheus promtool curl jq openssl prlimit strace cc

rules=$repo/deploy/prometheus/stentor.rules.yml
mapfile -t alerts < <(sed -n 's/.*- alert: //p' "$rules")
declare -A pids fired
# Servers run this command first, if it is set.
wrapper=()

# member N FLAG...: starts a server at 127.0.0.N, with its data in data/mN.
member() {
    local n=$1 host=127.0.0.$1
    shift
    local command=()
    [[ ${1:-} != relay ]] || { command=(relay) && shift; }
    "${wrapper[@]}" stentor "${command[@]}" --name "m$n" --data-dir "data/m$n" \
        --listen-client-urls "http://$host:2379" --advertise-client-urls "http://$host:2379" \
        --listen-peer-urls "http://$host:2380" --initial-advertise-peer-urls "http://$host:2380" \
        "$@" >>"m$n.log" 2>&1 &
    pids[$n]=$!
}

# cluster N...: prints the flag for a cluster of these members.
cluster() {
    local n all=
    for n; do all+=,m$n=http://127.0.0.$n:2380; done
    echo "--initial-cluster=${all#,}"
}

stop() {
    local n
    for n; do kill -KILL "${pids[$n]}"; done
    for n; do wait "${pids[$n]}" 2>/dev/null || true; done
}

ready() {
    local n
    for n; do poll 60 curl -sf -m 2 "127.0.0.$n:2379/readyz"; done
}

ctl() {
    stentorctl --endpoints "127.0.0.$1:2379" "${@:2}"
}

# call N PATH JSON
call() {
    curl -s -m 10 "127.0.0.$1:2379/v3/$2" -d "$3"
}

# use N: puts and gets a key twice a second, until it is killed.
use() {
    while sleep 0.5; do
        call "$1" kv/put '{"key": "aw==", "value": "dg=="}' && call "$1" kv/range '{"key": "aw=="}' || true
    done >/dev/null
}

# put N KEY KILOBYTES
put() {
    head -c "${3}000" /dev/zero | tr '\0' x | ctl "$1" put "$2" >/dev/null
}

# scrape JOB N...: makes these members the only targets of a job.
scrape() {
    jq -n '[{labels: {job: $ARGS.positional[0]}, targets: [$ARGS.positional[1:][] | "127.0.0.\(.):2379"]}]' \
        --args "$@" >targets.new
    mv targets.new "targets/$1.json"
}

# has QUERY: succeeds if the query returns a number.
has() {
    curl -s 127.0.0.1:9090/api/v1/query --data-urlencode "query=$1" |
        jq -e '., any(.data.result[]; .value[1] != "NaN")'
}

# fires ALERT LABELS: waits for an alert with these labels, whose summary must be complete.
fires() {
    poll 60 has "ALERTS{alertstate=\"firing\", alertname=\"$1\", $2}"
    local summary
    summary=$(curl -s 127.0.0.1:9090/api/v1/alerts |
        jq -r --arg name "$1" 'first(.data.alerts[] | select(.labels.alertname == $name)).annotations.summary')
    [[ $summary != *"<"* && $summary != *"  "* && $summary != " "* ]] || fail "$1 has the summary: $summary"
    step "$1: $summary"
    fired[$1]=1
}

# on N: prints the label of a member.
on() {
    echo "instance=\"127.0.0.$1:2379\""
}

# certificate DAYS: sets $tls to the flags for a certificate that is valid this long.
certificate() {
    openssl req -x509 -newkey ed25519 -nodes -subj /CN=test -days "$1" -keyout "$1.key" -out "$1.crt" 2>/dev/null
    tls=(--cert-file "$1.crt" --key-file "$1.key")
}

step "the files are valid, and the runbook has an entry for each alert"
promtool check rules "$rules" >/dev/null
promtool check config --syntax-only "$repo/deploy/prometheus/prometheus.yml" >/dev/null
diff <(printf '%s\n' "${alerts[@]}") <(sed -n 's/^### \(Stentor\)/\1/p' "$repo/docs/guides/runbook.md")

sed -E 's/for: [0-9]+[mh]/for: 3s/; s/\[[0-9]+[mh]\]/[15s]/g' "$rules" >short.rules.yml
# Its metric is up to four seconds old, so followers seem behind just after the first scrape.
sed -i '/alert: StentorMemberBehind/,/for:/ s/for: 3s/for: 8s/' short.rules.yml
cat >prometheus.yml <<EOF
global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [short.rules.yml]
scrape_configs:
  - job_name: stentor
    file_sd_configs: [{files: [targets/*.json]}]
    # This saves most of the work.
    metric_relabel_configs: [{source_labels: [grpc_service], regex: "|etcdserverpb.KV", action: keep}]
EOF
mkdir data small targets
# A busy disk of this machine must not cause alerts.
mount -t tmpfs data data
mount -t tmpfs -o size=200m small small
prometheus --config.file prometheus.yml --storage.tsdb.path data/prometheus >prometheus.log 2>&1 &

step "no alert fires in normal operation"
certificate 365
usual=("$(cluster 1 2 3)" "${tls[@]}" --snapshot-dir backups --snapshot-interval 10s --audit-log /dev/null)
for n in 1 2 3; do member "$n" "${usual[@]}"; done
ready 1 2 3
member 4 relay --source http://127.0.0.1:2379
ready 4
use 1 &
clients=($!)
stentorctl --endpoints 127.0.0.1:2379 watch k >/dev/null 2>&1 &
clients+=($!)
scrape stentor 1 2 3
scrape stentor-relays 4
poll 90 has 'count(count_over_time(up[5m]) > 20) == 4'
! has 'count_over_time(ALERTS{alertstate="firing"}[1h])' >alerts.log || fail "alerts have fired: $(grep alertname alerts.log)"

step "each query of the dashboard returns data"
dashboard=$repo/deploy/grafana/stentor.json
jq -r '(.. | .expr? // empty), (.templating.list[].query | capture("label_values\\((?<q>.*), ").q)' "$dashboard" >queries
# shellcheck disable=SC2016 # These are variables of Grafana.
sed -i 's/$job/stentor/g; s/$instance/.*/g; s/$__rate_interval/15s/g' queries
[[ -s queries ]] || fail "the dashboard has no queries"
while read -r query; do poll 10 has "$query"; done <queries

step "the leader changes, and members fail"
# Lets a member lead, whichever does now.
lead() {
    local id
    id=$(printf %x "$(call "$1" maintenance/status {} | jq -r .header.member_id)")
    poll 30 stentorctl --endpoints 127.0.0.1:2379,127.0.0.2:2379,127.0.0.3:2379 move-leader "$id"
}
for n in 1 2 3 1 2 3 1 2 3 1; do lead "$n"; done
fires StentorLeaderUnstable 'job="stentor"'

stop 3
fires StentorMemberDown "$(on 3)"
fires StentorPeerUnreachable 'job="stentor"'
fires StentorMemberBehind 'job="stentor"'

# It comes back without its data, and with a wrong clock. libfaketime would deadlock with jemalloc.
rm -r data/m3
cc -shared -fPIC -x c -o ahead.so - <<EOF
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec += 30;
    return result;
}
EOF
wrapper=(env "LD_PRELOAD=$tmp/ahead.so")
member 3 "${usual[@]}" --initial-cluster-state existing
wrapper=()
fires StentorMemberRepaired "$(on 3)"
fires StentorClockDrift "$(on 3)"

# Nothing reaches its peer port any more.
ip rule add priority 1 lookup local
ip rule del priority 0
ip rule add priority 0 to 127.0.0.3 dport 2380 blackhole
fires StentorMemberWithoutLeader "$(on 3)"
! has 'count_over_time(ALERTS{alertname="StentorUnavailable", alertstate="firing"}[1h])' >alerts.log ||
    fail "a cluster with a majority counts as unavailable"

stop 2 3
fires StentorUnavailable 'job="stentor"'
fires StentorRelayBehind "$(on 4)"
kill "${clients[@]}"
stop 1 4
scrape stentor
scrape stentor-relays

step "single members have trouble"
certificate 5
wrapper=(prlimit --nofile=1024)
member 5 "${tls[@]}" --quota-backend-bytes 1000000
wrapper=()
member 6 --data-dir small/data --audit-log small/audit.log --snapshot-dir small/backups --snapshot-interval 2s
member 7 --slow-watcher-time 1s --max-request-bytes 200000 --memory-bytes 1
for n in 5 6 7; do
    ready "$n"
    scrape "stentor-$n" "$n"
done
fires StentorCertificateExpiring "$(on 5)"

# Snapshots leave more room for the data than this disk has.
fires StentorSnapshotsFailing "$(on 6)"
fires StentorSnapshotTooOld "$(on 6)"
cat /dev/zero >small/filler 2>/dev/null || true
# The log has reserved some space.
while put 6 k 1000 2>/dev/null; do :; done
use 6 &
fires StentorDiskUnwritable "$(on 6)"
fires StentorAuditLogFailing "$(on 6)"
fires StentorRequestsFailing "$(on 6)"
kill $!
stop 6

ctl 5 freeze >/dev/null
fires StentorFrozen 'job="stentor-5"'
ctl 5 unfreeze >/dev/null

put 5 a 900
fires StentorQuotaNearlyFull 'job="stentor-5"'
! put 5 b 900 2>/dev/null || fail "the quota has no effect"
fires StentorQuotaExceeded 'job="stentor-5"'
call 5 maintenance/alarm '{"action": "ACTIVATE", "alarm": "CORRUPT"}' >/dev/null
fires StentorCorruptAlarm 'job="stentor-5"'

(
    # shellcheck disable=SC2034 # The connections only have to be open.
    for _ in {1..480}; do exec {connection}<>/dev/tcp/127.0.0.5/2379; done
    exec sleep infinity
) &
fires StentorConnectionsNearLimit "$(on 5)"
kill $!

# A gRPC message whose sender is of cluster 1.
printf '\0\0\0\0\4\12\2\10\1' >message
while sleep 0.5; do
    curl -s --http2-prior-knowledge -H content-type:application/grpc --data-binary @message \
        127.0.0.5:2380/stentor.peer.v1.Peer/Call || true
done >/dev/null &
fires StentorPeerMessagesRejected "$(on 5)"
kill $!

for _ in 1 2 3; do
    stop 5
    restarted=$EPOCHREALTIME
    member 5
    poll 30 has "timestamp(etcd_server_id{$(on 5)}) > $restarted"
done
fires StentorMemberRestarting "$(on 5)"
stop 5

step "clients stop reading, and a disk becomes slow"
# The kernel would otherwise buffer megabytes for each connection.
echo 4096 4096 4096 | tee /proc/sys/net/ipv4/tcp_{r,w}mem >/dev/null
for _ in {1..20}; do put 7 k 190; done
# stall CONNECTIONS: watches all history on each, without reading.
stall() {
    for _ in $(seq "$1"); do
        exec {connection}<>/dev/tcp/127.0.0.7/2379
        printf 'GET /watch?key=k&rev=1 HTTP/1.1\r\nHost: localhost\r\n\r\n' >&"$connection"
    done
    exec sleep infinity
}
stall 1 &
fires StentorWatchersSlow "$(on 7)"
stall 100 &
fires StentorClientsDisconnected "$(on 7)"
echo 4096 131072 4194304 | tee /proc/sys/net/ipv4/tcp_{r,w}mem >/dev/null

strace -f -p "${pids[7]}" -o /dev/null -e trace=pwrite64,fdatasync -e inject=pwrite64,fdatasync:delay_enter=700ms 2>strace.log &
use 7 &
fires StentorDiskSlow "$(on 7)"
fires StentorRequestsSlow "$(on 7)"
kill $!
stop 7

step "a member returns from a copy of a database, which then becomes slow, refuses snapshots, and stops"
start_postgres
stentor journal create --journal postgres://stentor@127.0.0.1/stentor
as_postgres psql --quiet --host 127.0.0.1 --username postgres -c 'CREATE DATABASE copy TEMPLATE stentor OWNER stentor'
stentor --journal postgres://stentor@127.0.0.1/stentor --data-dir data/m10 --snapshot-count 1 \
    --listen-client-urls http://127.0.0.10:2379 --advertise-client-urls http://127.0.0.10:2379 >m10.log 2>&1 &
ready 10
scrape stentor-journal 10
rehearsal=(--data-dir data/m11 --listen-client-urls http://127.0.0.11:2379 --advertise-client-urls http://127.0.0.11:2379)
stentor --journal postgres://stentor@127.0.0.1/copy "${rehearsal[@]}" >m11.log 2>&1 &
ready 11
put 11 rehearsed 1
kill $!
wait $! || true
stentor --journal postgres://stentor@127.0.0.1/stentor "${rehearsal[@]}" >>m11.log 2>&1 &
fires StentorCacheDisagrees 'job="stentor-journal"'
sql() { as_postgres psql --quiet --host 127.0.0.1 --username stentor -c "$1"; }
sql "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.6); RETURN NEW; END'"
sql "CREATE TRIGGER slow BEFORE INSERT ON stentor_rows FOR EACH ROW EXECUTE FUNCTION slow()"
sql "ALTER TABLE stentor_chunks ADD CHECK (false) NOT VALID"
use 10 &
fires StentorJournalSlow "$(on 10)"
fires StentorJournalGrowing 'job="stentor-journal"'
kill $!
as_postgres pg_ctl stop --silent --pgdata postgres --mode immediate
fires StentorJournalUnreachable "$(on 10)"

step "a bug is reported"
# It takes a bug, bad hardware or a firewall to cause these alerts, so they alone are tested with invented samples.
cat >bug.yml <<EOF
rule_files: [short.rules.yml]
tests:
  - input_series: [{series: 'stentor_violated_invariants_total{instance="m1"}', values: 0 1}]
    interval: 1m
    alert_rule_test:
      - {alertname: StentorInvariantViolated, eval_time: 0m}
      - alertname: StentorInvariantViolated
        eval_time: 1m
        exp_alerts:
          - exp_labels: {instance: m1, severity: warning}
            exp_annotations: {summary: "m1 has detected a bug in Stentor, and may have refused a request or ended a stream."}
  - input_series: [{series: 'stentor_data_disputed{instance="m1"}', values: 0 0 1 1}]
    interval: 1m
    alert_rule_test:
      - {alertname: StentorDataDisputed, eval_time: 1m}
      - alertname: StentorDataDisputed
        eval_time: 3m
        exp_alerts:
          - exp_labels: {instance: m1, severity: critical}
            exp_annotations: {summary: "m1 has different data than another member, and serves no keys."}
  - input_series: [{series: 'stentor_lost_writes_folders{instance="m1"}', values: 0 1}]
    interval: 1m
    alert_rule_test:
      - {alertname: StentorWritesLost, eval_time: 0m}
      - alertname: StentorWritesLost
        eval_time: 1m
        exp_alerts:
          - exp_labels: {instance: m1, severity: critical}
            exp_annotations: {summary: m1 has a copy of writes that the cluster has lost.}
  # Member a can't connect to b, and c is down.
  - input_series:
      - {series: 'etcd_network_active_peers{job="stentor", instance="m1", Local="a", Remote="b"}', values: 1 0 0}
      - {series: 'etcd_network_active_peers{job="stentor", instance="m1", Local="a", Remote="c"}', values: 0 0 0}
      - {series: 'etcd_network_active_peers{job="stentor", instance="m2", Local="b", Remote="a"}', values: 1 1 1}
    interval: 1m
    alert_rule_test:
      - alertname: StentorPeerLinkOneWay
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: stentor, instance: m1, Local: a, Remote: b, link: a-b, severity: warning}
            exp_annotations: {summary: "m1 can't connect to member b, although the opposite direction works."}
EOF
promtool test rules bug.yml >promtool.log 2>&1
poll 10 has 'stentor_violated_invariants_total == 0'
poll 10 has 'stentor_data_disputed == 0'
poll 10 has 'stentor_lost_writes_folders == 0'
fired[StentorInvariantViolated]=1
fired[StentorDataDisputed]=1
fired[StentorWritesLost]=1
fired[StentorPeerLinkOneWay]=1

for alert in "${alerts[@]}"; do
    [[ -v fired[$alert] ]] || fail "$alert is not tested"
done
step "all ${#alerts[@]} alerts have fired"
