# shellcheck shell=bash disable=SC2154
# A cluster with the default values, under a writer and a watcher.

step "Install"
guide Install
all_have hello
poll 30 has_greeting stentor hello
refuses "" stentorctl --cacert certs/ca.crt --endpoints stentor.db.svc:2379 --command-timeout 1s get greeting
for host in stentor stentor.db stentor.db.svc.cluster.local; do
    has_value greeting hello k exec stentor-0 -- stentorctl --endpoints $host:2379 || fail "$host doesn't work"
done
poll 60 k exec stentor-0 -- stentorctl doctor --skip disk
for pod in "${members[@]}"; do
    ! has_logged "$pod" "repairing this member" || fail "a new member counts as repaired"
done
start_clients --cert-dir certs/app --endpoints stentor.db.svc:2379

step "Harmful changes are refused"
refuses "can't be changed" upgrade --set tls.members=false
refuses "has a majority" upgrade --set forceNewCluster=stentor-0
apply_rendered() { render -n db "$@" | k apply --server-side --force-conflicts --dry-run=server -f -; }
apply_rendered --set replicas=5 >/dev/null
refuses "updates to statefulset spec" apply_rendered --set tls.members=false

step "A pod that is no member fails"
k scale statefulset stentor --replicas 4
poll 120 has_logged stentor-3 initial-cluster
k scale statefulset stentor --replicas 3
poll 120 evict stentor-0

step "The size of new volumes changes without a restart"
echo 'storage: {size: 20Gi}' >>values.yaml
refuses "updates to statefulset spec" upgrade
before=$(server_restarts db | grep -v stentor-3)
k delete statefulset stentor --cascade=orphan
upgrade --wait >/dev/null
diff <(echo "$before") <(server_restarts db | grep -v stentor-3) || fail "a member was restarted"

step "An upgrade adds relays and a flag, and restarts the members, which keep serving"
echo 'relays: {replicas: 1}
flags: {history-retention: 1h}' >>values.yaml
env kubectl -n db get statefulset stentor --watch -o 'jsonpath={.status.readyReplicas}{"\n"}' >ready &
guide Upgrade
kill $!
[[ $(sort -u ready | xargs) == "2 3" ]] || fail "ready members during the upgrade: $(uniq ready | xargs)"
poll 30 app stentor-relays put greeting relayed
all_have relayed
watcher_keeps_up

step "A deleted pod returns"
k delete pod stentor-1
all_have relayed
watcher_keeps_up

step "The probes take a frozen member out of the Service, and then restart it"
kill -STOP "$(pid_of stentor-0)"
poll 60 is_ready 2
watcher_keeps_up
poll 240 has_restarts db 1
all_have relayed

step "A revoked certificate stops working, and the CA's key stays out of the pods"
stentorctl cert client billing
cp -r certs/billing stolen
thief() { stentorctl --cert-dir stolen --endpoints "$1.db.svc:2379" --command-timeout 2s get greeting; }
is_revoked_on() { ! thief "$1" &>refusal && grep -q CertificateRevoked refusal; }
poll 30 thief stentor
cp certs/ca.key certs/members
guide "Revoke a certificate"
rm certs/members/ca.key
all_have relayed
poll 60 has_greeting stentor-relays relayed
for host in "${members[@]/%/.stentor-headless}" stentor-relays; do poll 120 is_revoked_on "$host"; done
[[ $(cd "/proc/$(pid_of stentor-0)/root/etc/stentor/tls" && echo *) == "ca.crl ca.crt tls.crt tls.key" ]] ||
    fail "the pod has other files"
watcher_keeps_up

step "Renewed certificates need no restart"
guide "Renew the certificates"
serves_renewed() {
    openssl s_client -connect "$1.db.svc:2379" </dev/null | openssl x509 |
        cmp - <(openssl x509 -in certs/members/tls.crt)
}
for host in "${members[@]/%/.stentor-headless}" stentor-relays; do poll 120 serves_renewed "$host"; done

step "A lost volume is replaced"
guide "A volume is lost"
poll 180 has_logged stentor-2 "lets this member rejoin"
all_have relayed
watcher_keeps_up

step "The same while all members restart, with new addresses"
app stentor-1.stentor-headless put greeting kept
lose_data stentor-0
all_have kept
watcher_keeps_up
kill "${clients[@]}"
