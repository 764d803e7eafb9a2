# shellcheck shell=bash disable=SC2154
# Backups, restores, and the loss of several volumes.

step "Install"
install_with 'relays: {replicas: 1}'
poll 30 app stentor put greeting kept

step "Scheduled snapshots are on the volumes, and the sidecar uploads them"
mkdir offsite
rclone serve webdav --addr 10.0.0.1:8080 offsite &>"$tmp/offsite.log" &
printf '%s\n' '[offsite]' 'type = webdav' 'url = http://10.0.0.1:8080' >offsite.conf
echo 'backups: {interval: 30s}' >>values.yaml
guide Backups
for pod in "${members[@]}"; do
    poll 120 sh -c "stentorctl snapshot status \$(ls offsite/$pod-*.snap | head -n 1)"
done
revision=$(app stentor put scheduled yes -w json | jq .header.revision)
poll 120 has_logged stentor-0 "-r$revision-"
guide "Fetch a scheduled snapshot"
[[ $(stentorctl snapshot status backup.snap -w json | jq .revision) == "$revision" ]] || fail "it isn't the newest"
guide "Save a snapshot"

step "Two lost volumes don't make an empty cluster, and the survivor continues"
app stentor-1.stentor-headless put greeting survived
lose_data stentor-0 stentor-2
poll 180 has_logged stentor-2 "can't rejoin the cluster yet"
poll 60 curl --max-time 2 --fail http://stentor-2.stentor-headless.db.svc:2381/livez
is_ready || fail "a member is ready without a majority"
poll 60 sh -c 'curl --max-time 2 -s http://stentor-1.stentor-headless.db.svc:2381/metrics |
    grep "^etcd_server_proposals_committed_total [1-9]"'
refuses "disruption budget" evict stentor-1
guide "The majority is lost"
all_have survived
[[ $(app stentor-1.stentor-headless member list | grep -c 'started.*false$') == 3 ]] || fail "there aren't three voters"

step "Without any data, the members wait for a restore"
# The pods stop one by one, so the first may still learn from the others that it has had data. Not so the second time.
lose_data "${members[@]}"
for pod in "${members[@]}"; do poll 180 k exec "$pod" -- stentorctl version; done
lose_data "${members[@]}"
poll 180 has_logged stentor-0 "has scheduled snapshots in"
is_ready || fail "a member is ready without data"
for pod in "${members[@]}"; do poll 180 k exec "$pod" -- stentorctl version; done
guide "Restore a backup"
all_have kept
poll 60 has_greeting stentor-relays kept
refuses "before a restore" upgrade --set dataGeneration=1

step "A running cluster is restored too"
app stentor-1.stentor-headless put greeting mistake
eval "$(section docs/guides/kubernetes.md "Restore a backup" | sed 's/data-2/data-3/; s/Generation: 2/Generation: 3/')"
all_have kept

step "A rollback doesn't bring back the data from before the restore"
has_generation() { [[ $(k get statefulset stentor -o 'jsonpath={.metadata.annotations.stentor/data-generation}') == "$1" ]]; }
# After a change of the release, the StatefulSet may have deleted a pod already.
restart_members() { k delete pod --ignore-not-found "${members[@]}"; }
roll_back() {
    helm -n db rollback stentor
    restart_members
}
roll_back
has_generation 2 || fail "the rollback has changed nothing"
for pod in "${members[@]}"; do poll 120 has_logged "$pod" "was superseded by generation 3"; done
poll 30 is_ready

step "The operator can undo the restore"
eval "$(section docs/guides/kubernetes.md "Undo a restore" | sed 's/Generation=2/Generation=3/; s/Generation: 1/Generation: 2/')"
all_have mistake

step "A restore that has never served is abandoned by a rollback"
k exec -i stentor-0 -- stentorctl snapshot restore - --data-dir /var/lib/stentor/data-4 <backup.snap
upgrade --set dataGeneration=4
restart_members
poll 120 has_logged stentor-0 "no leader"
roll_back
all_have mistake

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
refuses "can't be changed" helm -n db install stentor "$chart" -f values.yaml --set tls.members=false
helm -n db install stentor "$chart" -f values.yaml --set relays.replicas=0 --wait
poll 30 app stentor --user root:secret get greeting
helm -n db uninstall stentor

step "Five members without TLS and backups repair two at once"
helm -n db install five "$chart" --set image.repository=stentor,replicas=5 \
    --set tls.clients=false,tls.members=false,backups.enabled=false --wait
k exec five-stentor-0 -- stentorctl put greeting five
k delete pvc --wait=false data-five-stentor-{3,4}
k delete pod five-stentor-{3,4}
for pod in five-stentor-{3,4}; do poll 180 has_value greeting five k exec "$pod" -- stentorctl; done
