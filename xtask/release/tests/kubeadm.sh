#!/usr/bin/env bash
# Runs the recipes for kubeadm in docs/guides/control-plane.md. There is no kubelet, so kubeadm only writes its files, and
# the commands of its pods run as processes.

time_limit=600
# shellcheck source=xtask/release/lib/test.sh
source "$(dirname "$0")/../lib/test.sh"
require kubeadm kubectl kube-apiserver curl jq

ln -s "$repo/deploy" deploy
mkdir etc work
mount -t overlay none -o "lowerdir=/etc,upperdir=$tmp/etc,workdir=$tmp/work" /etc
mkdir -p /etc/kubernetes
mount -t tmpfs none /var/lib
printf '127.0.0.%s\n' "1 localhost" "11 m1" "12 m2" "13 m3" >/etc/hosts
# kubeadm advertises the address of the default route.
ip link add eth0 up type veth peer other
ip link set other up
ip address add 10.0.0.1/24 dev eth0
ip route add default dev eth0
export HOME=$tmp KUBECONFIG=/etc/kubernetes/super-admin.conf

guide() { run_section docs/guides/control-plane.md "$1"; }
pod() { kubectl patch --local -f "/etc/kubernetes/manifests/$1.yaml" -p '{}' -o json | jq -r ".spec.containers[0] | $2"; }

# Replaces `kubeadm init`.
kubeadm() {
    command kubeadm "$@" --skip-phases preflight,kubelet-start,wait-control-plane,upload-config,upload-certs,mark-control-plane,bootstrap-token,kubelet-finalize,addon,show-join-command &>>kubeadm.log
}

start_pod() {
    local command
    mapfile -t command < <(pod "$1" '.command[]')
    "${command[@]}" &>>"$1.log" &
}

# stores_objects FLAG...: checks that an object arrives in the store that stentorctl reaches with these flags.
stores_objects() {
    start_pod kube-apiserver
    poll 180 kubectl get --raw /readyz
    poll 30 kubectl -n kube-system create configmap greeting
    [[ $(stentorctl "$@" get /registry/configmaps/kube-system/greeting --keys-only) ]] || fail "the object isn't in Stentor"
    kill -KILL $!
    wait $! 2>/dev/null || true
}

step "In kubeadm's own pod"
mount -t tmpfs none /etc/kubernetes
guide "In kubeadm's own pod"
[[ $(stentor --version) == *"$(pod etcd '.image | ltrimstr("stentor:")')"* ]] || fail "the image's tag is outdated"
start_pod etcd
store=$!
# shellcheck disable=SC2016
for url in $(pod etcd '.ports as $ports | (.startupProbe, .livenessProbe, .readinessProbe).httpGet | .port as $port |
    "http://\(.host):\(($ports[]? | select(.name == $port).containerPort) // $port)\(.path)"'); do
    poll 60 curl --fail "$url"
done
pki=/etc/kubernetes/pki/etcd
stores_objects --cacert $pki/ca.crt --cert $pki/healthcheck-client.crt --key $pki/healthcheck-client.key
kill $store
wait $store

step "A separate cluster"
mount -t tmpfs none /etc/kubernetes
stentorctl cert ca --members m1,m2,m3 --clients root
for m in m1 m2 m3; do
    stentor --cert-dir certs/$m --data-dir $m --watch-progress-notify-interval 5s --initial-cluster-state auto \
        --initial-cluster m1=https://m1:2380,m2=https://m2:2380,m3=https://m3:2380 \
        --listen-client-urls "https://127.0.0.1${m#m}:2379" --listen-peer-urls "https://127.0.0.1${m#m}:2380" &>$m.log &
done
poll 60 stentorctl --endpoints m1:2379,m2:2379,m3:2379 --cert-dir certs/root endpoint health
stentorctl --endpoints m1:2379 --cert-dir certs/root auth enable
guide "A separate cluster"
guide "With kubeadm"
# Other checks fail, since this is no node.
command kubeadm init phase preflight --config deploy/kubeadm/external.yaml -v 1 &>preflight.log || true
grep -q "validating the external etcd version" preflight.log || fail "kubeadm hasn't checked the store"
! grep ExternalEtcd preflight.log || fail "kubeadm refuses the store"
stores_objects
step "Passed"
