#!/usr/bin/env bash
# Runs the chart, and the commands of docs/guides/kubernetes.md, against a real API server and its controllers.
# node.py runs the pods as processes.

time_limit=900
# shellcheck source=xtask/release/lib/test.sh
source "$(dirname "$0")/../lib/test.sh"
require helm kubectl kube-apiserver kube-controller-manager python3 nsenter curl jq openssl

chart=deploy/helm/stentor
members=(stentor-0 stentor-1 stentor-2)
ln -s "$repo/deploy" deploy
export HOME=$tmp KUBECONFIG=$tmp/kubeconfig

# There is no kubelet for `kubectl -n NAMESPACE exec [-i] POD -- COMMAND...`.
kubectl() {
    if [[ ${3:-} == delete && $4 == pod ]]; then
        # kubectl can wait forever for a pod that was created again at once (Kubernetes issue 135562).
        command kubectl "$@" --wait=false
        poll 120 has_no_stopping_pod "$2"
    elif [[ ${3:-} != exec ]]; then
        command kubectl "$@"
    elif [[ $4 == -i ]]; then
        sh "pods/$5" "${@:7}"
    else
        sh "pods/$4" "${@:6}" </dev/null
    fi
}

has_no_stopping_pod() { [[ -z $(kubectl -n "$1" get pod -o 'jsonpath={.items[*].metadata.deletionTimestamp}') ]]; }
guide() { run_section docs/guides/kubernetes.md "$1"; }
k() { kubectl -n db "$@"; }
upgrade() { helm -n db upgrade stentor $chart -f values.yaml "$@"; }
app() { stentorctl --cert-dir certs/app --endpoints "$1.db.svc:2379" "${@:2}"; }
has_greeting() { [[ $(app "$1" get greeting --print-value-only) == "$2" ]]; }
is_ready() { [[ $(k get statefulset stentor -o 'jsonpath={.status.readyReplicas}') == "${1:-}" ]]; }
logged() { grep -c "$2" "db.$1.log" || true; }
has_logged() { (($(logged "$1" "$2") > $3)); }

all_have() {
    for pod in "${members[@]}"; do poll 60 has_greeting "$pod.stentor-members" "$1"; done
    poll 60 is_ready 3
}

# refuses TEXT COMMAND...
refuses() {
    if "${@:2}" &>refusal; then fail "this should be refused: ${*:2}"; fi
    grep -q "$1" refusal || fail "expected '$1' from ${*:2}, but got: $(<refusal)"
}

# lose_data POD...: deletes their volumes, and restarts all members together.
lose_data() {
    k delete pvc --wait=false "${@/#/data-}"
    k delete pod "${members[@]}"
}

evict() {
    echo '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "'"$1"'"}}' |
        kubectl create --raw "/api/v1/namespaces/db/pods/$1/eviction?dryRun=All" -f -
}

step "The chart checks its values"
helm lint --strict --quiet $chart --set image.repository=stentor
refuses "set image.repository" helm template $chart
render() { helm template stentor $chart --set image.repository=stentor "$@"; }
refuses replicas render --set replicas=2
refuses replicaCount render --set replicaCount=5
refuses "manages the flag" render --set flags.initial-cluster-state=new
refuses "must be the pod of a member" render --set forceNewCluster=stentor-3
[[ $(render --set-json flags.quota-backend-bytes=8000000000) == *=8000000000\"* ]] || fail "a large number is garbled"
[[ $(stentor --version) == *"$(sed -n 's/^appVersion: //p' $chart/Chart.yaml)"* ]] || fail "appVersion is outdated"

step "Kubernetes starts, with Stentor as its store"
echo 127.0.0.1 localhost >hosts
mount --bind hosts /etc/hosts
mount -t tmpfs none /run
ip link add pods up type bridge
ip link set pods address 02:00:00:00:00:01
ip address add 10.0.0.1/16 dev pods
stentor --data-dir store --unsafe-no-fsync &>store.log &
openssl genrsa -out accounts.key 2048
echo secret,admin,1,system:masters >tokens
echo '{"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration", "plugins": [{"name": "PodSecurity",
    "configuration": {"apiVersion": "pod-security.admission.config.k8s.io/v1", "kind": "PodSecurityConfiguration",
    "defaults": {"enforce": "restricted"}}}]}' >admission.json
kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 10.0.0.1 --cert-dir api --token-auth-file tokens \
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
    --service-account-issuer https://api --service-cluster-ip-range 10.1.0.0/24 \
    --admission-control-config-file admission.json &>api.log &
{
    kubectl config set-cluster test --server https://127.0.0.1:6443 --insecure-skip-tls-verify
    kubectl config set-credentials admin --token secret
    kubectl config set-context test --cluster test --user admin
    kubectl config use-context test
} >/dev/null
poll 120 kubectl get --raw /readyz
kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
    --controllers statefulset,deployment,replicaset,serviceaccount,disruption,pvc-protection,garbagecollector &>controllers.log &
kubectl proxy >/dev/null &
poll 30 curl --fail http://127.0.0.1:8001/readyz
python3 "$repo/xtask/release/tests/helm/node.py" &>node.log &

step "Install"
guide Install
all_have hello
poll 30 has_greeting stentor hello
refuses "" stentorctl --cacert certs/ca.crt --endpoints stentor.db.svc:2379 --command-timeout 1s get greeting
poll 60 k exec stentor-0 -- stentorctl doctor --skip disk
! grep "repairing this member" db.*.log || fail "a new member counts as repaired"

step "The API server accepts the other values"
for kind in PodMonitor PrometheusRule; do
    jq -n --arg kind $kind --arg plural "${kind,,}s" '{apiVersion: "apiextensions.k8s.io/v1", kind: "CustomResourceDefinition",
        metadata: {name: "\($plural).monitoring.coreos.com"}, spec: {group: "monitoring.coreos.com", scope: "Namespaced",
        names: {$kind, $plural}, versions: [{name: "v1", served: true, storage: true,
        schema: {openAPIV3Schema: {type: "object", "x-kubernetes-preserve-unknown-fields": true}}}]}}' | kubectl create -f -
done
kubectl wait --for condition=Established crd --all
helm template other $chart -f "$repo/xtask/release/tests/helm/all-values.yaml" |
    kubectl create --dry-run=server --validate=strict --warnings-as-errors -f -
helm template other $chart --set image.repository=stentor -f deploy/helm/offsite.yaml |
    kubectl create --dry-run=server --validate=strict --warnings-as-errors -f -

step "Harmful changes are refused"
refuses "can't be changed" upgrade --set replicas=5
refuses "can't be changed" upgrade --set tls.enabled=false
refuses "has a majority" upgrade --set forceNewCluster=stentor-0
apply_rendered() { render -n db "$@" | k apply --server-side --force-conflicts --dry-run=server -f -; }
apply_rendered --set replicas=3 >/dev/null
refuses "updates to statefulset spec" apply_rendered --set replicas=5

step "A pod that is no member fails"
k scale statefulset stentor --replicas 4
poll 30 grep initial-cluster db.stentor-3.log
k scale statefulset stentor --replicas 3
poll 30 evict stentor-0

step "The size of new volumes changes without a restart"
echo 'storage: {size: 20Gi}' >>values.yaml
refuses "updates to statefulset spec" upgrade
k delete statefulset stentor --cascade=orphan
upgrade --wait >/dev/null
[[ $(logged stentor-2 '"starting"') == 1 ]] || fail "a member was restarted"

step "An upgrade adds relays and restarts the members, which keep serving"
echo 'relays: {replicas: 1}
flags: {history-retention: 1h}' >>values.yaml
while [[ ! -e upgraded ]]; do
    k get statefulset stentor -o 'jsonpath={.status.readyReplicas}{"\n"}'
    sleep 0.5
done >ready &
guide Upgrade
touch upgraded
wait $!
[[ $(sort -u ready | xargs) == "2 3" ]] || fail "ready members during the upgrade: $(uniq ready | xargs)"
poll 30 app stentor-relays put greeting relayed
all_have relayed

step "Renewed certificates need no restart"
guide "Renew the certificates"
serves_renewed() {
    openssl s_client -connect "$1.db.svc:2379" </dev/null | openssl x509 | cmp - <(openssl x509 -in certs/members/tls.crt)
}
for host in "${members[@]/%/.stentor-members}" stentor-relays; do poll 30 serves_renewed "$host"; done

step "A lost volume is replaced"
guide "A volume is lost"
poll 60 has_logged stentor-2 "lets this member rejoin" 0
all_have relayed

step "The same while all members restart, with new addresses that resolve late"
app stentor-1.stentor-members put greeting kept
lose_data stentor-0
all_have kept
guide Backups

step "Two lost volumes don't make an empty cluster, and the survivor continues"
app stentor-1.stentor-members put greeting survived
waits=$(logged stentor-2 "can't rejoin the cluster yet")
lose_data stentor-0 stentor-2
poll 60 has_logged stentor-2 "can't rejoin the cluster yet" "$waits"
poll 30 curl --max-time 2 --fail http://stentor-2.stentor-members.db.svc:2381/livez
is_ready || fail "a member is ready without a majority"
refuses "disruption budget" evict stentor-1
poll 30 sh -c 'curl --max-time 2 -s http://stentor-1.stentor-members.db.svc:2381/metrics | grep "^etcd_server_proposals_committed_total [1-9]"'
guide "The majority is lost"
all_have survived
[[ $(app stentor-1.stentor-members member list | grep -c 'started.*false$') == 3 ]] || fail "there aren't three voters"

step "Without any data, the members wait for a restore"
# The pods stop one by one, so the first may still learn from the others that it has had data. Not so the second time.
lose_data "${members[@]}"
poll 60 k get pod "${members[@]}"
waits=$(logged stentor-0 "may have scheduled snapshots")
lose_data "${members[@]}"
poll 60 has_logged stentor-0 "may have scheduled snapshots" "$waits"
is_ready || fail "a member is ready without data"
for pod in "${members[@]}"; do poll 30 k exec "$pod" -- stentorctl version; done
guide "Restore a backup"
all_have kept
poll 60 has_greeting stentor-relays kept
refuses "before a restore" upgrade --set dataGeneration=1

step "A running cluster is restored too"
app stentor-1.stentor-members put greeting mistake
eval "$(section docs/guides/kubernetes.md "Restore a backup" | sed 's/data-2/data-3/; s/Generation: 2/Generation: 3/')"
all_have kept

step "Relays log in, and refuse clients that don't"
ctl() { k exec stentor-0 -- stentorctl "$@"; }
ctl user add root:secret
ctl auth enable
k create secret generic login --from-literal username=root --from-literal password=secret
echo 'relays: {replicas: 1, loginSecret: login}' >login.yaml
upgrade -f login.yaml --wait
poll 30 app stentor-relays --user root:secret get greeting
refuses "user name is empty" app stentor-relays get greeting

step "The data outlives the release"
helm -n db uninstall stentor --wait --cascade foreground
refuses "can't be changed" helm -n db install stentor $chart -f values.yaml --set replicas=5
helm -n db install stentor $chart -f values.yaml --set relays.replicas=0 --wait
poll 30 app stentor --user root:secret get greeting
helm -n db uninstall stentor

step "Five members without TLS and backups repair two at once"
helm -n db install five $chart --set image.repository=stentor,replicas=5,tls.enabled=false,backups.enabled=false --wait
k exec five-stentor-0 -- stentorctl put greeting five
k delete pvc --wait=false data-five-stentor-{3,4}
k delete pod five-stentor-{3,4}
has_five() { [[ $(k exec "$1" -- stentorctl get greeting --print-value-only) == five ]]; }
for pod in five-stentor-{3,4}; do poll 60 has_five "$pod"; done

helm -n db uninstall five

step "Members on PostgreSQL need no volumes"
start_postgres
# shellcheck disable=SC2034 # The guide uses it.
db=postgres://stentor@10.0.0.1/stentor
run_section docs/guides/postgresql.md "On Kubernetes"
pg() { stentorctl --cert-dir pg-certs/app --endpoints "$1.pg.svc:2379" "${@:2}"; }
pg_upgrade() { helm -n pg upgrade stentor $chart -f pg.yaml "$@"; }
has_journal() { [[ $(pg "$1" get greeting --print-value-only) == journal ]]; }
poll 30 pg stentor put greeting journal
pod=$(kubectl -n pg get pod -o 'jsonpath={.items[0].metadata.name}')
poll 30 kubectl -n pg exec "$pod" -- stentorctl doctor --skip backups,disk
refuses "two clusters" pg_upgrade --set journal.cluster=other
refuses "in a journal" pg_upgrade --set journal.secret=,replicas=3
kubectl -n pg delete pod --all
pg_upgrade --set replicas=1,relays.replicas=1 --wait
for service in stentor stentor-relays; do poll 60 has_journal $service; done

[[ ! -s node.log ]] || fail "node.py has failed"
step "Passed"
