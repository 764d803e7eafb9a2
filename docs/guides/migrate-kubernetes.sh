#!/usr/bin/env bash
# Moves a running Kubernetes API from etcd to a cluster of three Stentor members. Meanwhile, one client creates objects
# without retries, and another one watches them. Fails if a request fails, or if an object or event is missing.
#
# Needs etcd, kube-apiserver, stentor, stentorctl, curl, jq and openssl in PATH. Everything runs in a temporary
# directory, on ports 11000 to 11032 of 127.0.0.1. See ../promotion.md.
set -euo pipefail

work=$(mktemp -d)
cd "$work"
finish() {
    local status=$?
    { jobs -p | xargs -r kill -KILL; wait; } 2>/dev/null || true
    if ((status == 0)); then rm -r "$work"; else echo "Failed. The logs are in $work" >&2; fi
}
trap finish EXIT

# Repeats a command until it succeeds, for at most three minutes.
wait_for() {
    local deadline=$((SECONDS + 180))
    until "$@" >/dev/null 2>&1; do
        if ((SECONDS > deadline)) || [[ -e failed ]]; then
            echo "Gave up waiting for: $*" >&2
            return 1
        fi
        sleep 0.2
    done
}

# One certificate serves all programs.
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout ca.key -out ca.crt 2>/dev/null
openssl req -x509 -newkey rsa:2048 -nodes -subj /O=system:masters/CN=admin -CA ca.crt -CAkey ca.key \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1 -keyout tls.key -out tls.crt 2>/dev/null
tls=(--cert-file tls.crt --key-file tls.key --trusted-ca-file ca.crt --client-cert-auth)
curl=(curl --silent --show-error --fail-with-body --cacert ca.crt --cert tls.crt --key tls.key)
export ETCDCTL_CACERT=ca.crt ETCDCTL_CERT=tls.crt ETCDCTL_KEY=tls.key

host=https://127.0.0.1
etcd=$host:11000
stentor=$host:11011,$host:11012,$host:11013
objects=api/v1/namespaces/default/configmaps

# Starts an API server on port $1 with the store $2, and directs the writer to it.
start_api_server() {
    kube-apiserver --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port "$1" \
        --etcd-servers "$2" --etcd-cafile ca.crt --etcd-certfile tls.crt --etcd-keyfile tls.key \
        --tls-cert-file tls.crt --tls-private-key-file tls.key --client-ca-file ca.crt \
        --service-account-key-file tls.key --service-account-signing-key-file tls.key \
        --service-account-issuer $host --service-cluster-ip-range 10.0.0.0/24 \
        --endpoint-reconciler-type none --shutdown-watch-termination-grace-period 1s &>"api-$1.log" &
    api=$host:$1
    wait_for "${curl[@]}" "$api/readyz"
    wait_for "${curl[@]}" "$api/api/v1/namespaces/default"
    echo "$api" >api.new
    mv api.new api
}

write() {
    for ((n = 0; ; n++)); do
        [[ -e stop ]] && return
        "${curl[@]}" "$(<api)/$objects" -H 'Content-Type: application/json' -d '{"metadata":{"name":"n'$n'"}}' \
            -o answer -w '%{time_total}\n' >>seconds || { touch failed; return 1; }
        cat answer >>created
    done
}

# Watches from the resource version $1, on a single connection.
start_watch() { "${curl[@]}" --no-buffer "$api/$objects?watch=1&resourceVersion=$1" >>events & }
has_lines() { (($(wc -l <"$1") >= $2)); }
wait_for_writes() { wait_for has_lines seconds $(($(wc -l <seconds) + 100)); }

echo "1. Kubernetes runs on etcd"
etcd --data-dir etcd --listen-client-urls $etcd --advertise-client-urls $etcd \
    --listen-peer-urls http://127.0.0.1:11001 "${tls[@]}" &>etcd.log &
etcd_pid=$!
start_api_server 11031 $etcd
old_api_pid=$!
start_watch "$("${curl[@]}" "$api/$objects" | jq -r .metadata.resourceVersion)"
old_watch_pid=$!
# Kubernetes stores objects of the kind Event with a lease.
"${curl[@]}" "$api/api/v1/namespaces/default/events" -H 'Content-Type: application/json' -o /dev/null \
    -d '{"metadata":{"name":"leased"},"involvedObject":{"namespace":"default"}}'
touch seconds
write &
writer_pid=$!
wait_for_writes

echo "2. Three members of Stentor start as a relay of etcd"
for n in 1 2 3; do
    stentor relay --source $etcd --source-trusted-ca-file ca.crt --source-cert-file tls.crt --source-key-file tls.key \
        --name s$n --data-dir s$n --listen-client-urls $host:1101$n --advertise-client-urls $host:1101$n "${tls[@]}" \
        --listen-peer-urls http://127.0.0.1:1102$n --initial-advertise-peer-urls http://127.0.0.1:1102$n \
        --initial-cluster s1=http://127.0.0.1:11021,s2=http://127.0.0.1:11022,s3=http://127.0.0.1:11023 &>s$n.log &
done
wait_for stentorctl --endpoints $stentor endpoint health

echo "3. A rolling update moves the API server to Stentor"
start_api_server 11032 $stentor
wait_for_writes
kill $old_api_pid
wait $old_api_pid $old_watch_pid
start_watch "$(tail -n 1 events | jq -r .object.metadata.resourceVersion)"
stentorctl --endpoints $host:11011 relay status

echo "4. Stentor takes over"
stentorctl --endpoints $stentor relay promote --dry-run
before=$(wc -l <seconds)
stentorctl --endpoints $stentor relay promote
wait_for_writes
echo "Slowest request around the promotion: $(tail -n +"$before" seconds | sort -n | tail -n 1) s"

echo "5. etcd is stopped"
{ kill -KILL $etcd_pid; wait $etcd_pid; } 2>/dev/null || true
stentorctl --endpoints $stentor relay detach
wait_for_writes
touch stop
wait $writer_pid

total=$(wc -l <seconds)
wait_for has_lines events "$total"
identity='.metadata | "\(.resourceVersion) \(.name) \(.uid)"'
jq -r "$identity" created >expected
jq -r ".object | $identity" events | diff expected -
"${curl[@]}" "$api/$objects" | jq -r ".items[] | $identity" | sort -n | diff expected -
# The API server may have answered from its cache.
stentorctl --endpoints $stentor get --prefix /registry/configmaps/default/ -w json |
    jq '.kvs[].mod_revision' | sort -n | diff <(cut -d ' ' -f 1 expected) -
"${curl[@]}" "$api/api/v1/namespaces/default/events/leased" "$api/readyz" >/dev/null
echo "All $total objects were created without a failed request, watched once and in order, and are stored in Stentor"
