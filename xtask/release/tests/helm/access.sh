# shellcheck shell=bash disable=SC2154
# Passwords, the separate choices of TLS, the console, and the chart as a subchart.

anonymous() { stentorctl --cacert certs/ca.crt --endpoints "https://$1.db.svc:2379" "${@:2}"; }

# serves_console URL CURL_OPTION...: checks the forwarded port, and ends the forwarding.
serves_console() {
    poll 60 curl --fail --location --silent --output console.html "$@"
    grep -qi '<html' console.html || fail "this is not the console: $(<console.html)"
    kill $!
}

step "A new cluster serves nobody without a login, from its first response on"
guide Install 1
guide Passwords 1
probes=()
for pod in "${members[@]}"; do
    # Each request ends with the first response of the member, whether that is a refusal or not.
    until curl --silent --max-time 2 --cacert certs/ca.crt "https://$pod.stentor-headless.db.svc:2379/v3/kv/range" \
        --data '{"key": "YQ==", "serializable": true}' | grep -E 'header|user name is empty' >"$pod.json"; do
        sleep 0.1
    done &
    probes+=($!)
done
guide Install 2
wait "${probes[@]}"
for pod in "${members[@]}"; do grep -q "user name is empty" "$pod.json" || fail "$pod has served: $(<"$pod.json")"; done
[[ $(guide Passwords 2) == root ]] || fail "the guide's login doesn't work"
k wait job --all --for condition=Complete --timeout 2m

step "Clients need no certificate and get signed tokens, but members need one"
poll 30 anonymous stentor --user root --password-file password put greeting secret
jq -n --arg password "$(<password)" '{name: "root", $password}' |
    curl --fail --silent --cacert certs/ca.crt https://stentor.db.svc:2379/v3/auth/authenticate --data @- |
    jq --exit-status '.token | split(".") | length == 3'
curl --fail --silent --cacert certs/ca.crt --cert certs/members/tls.crt --key certs/members/tls.key \
    https://stentor-0.stentor-headless.db.svc:2380/version
refuses "curl: " curl --fail --silent --show-error --cacert certs/ca.crt https://stentor-0.stentor-headless.db.svc:2380/version

step "The console opens with TLS"
guide "Open the console" >/dev/null &
serves_console https://localhost:8379/ui --cacert certs/ca.crt

step "A changed password wins over the secret, and clients can be asked for a certificate later"
echo changed | anonymous stentor --user root --password-file password user passwd root --interactive=false
upgrade --set tls.clientCertificates=true --wait >/dev/null
poll 30 has_value greeting secret app stentor --user root:changed
refuses "authentication failed" app stentor --user root --password-file password get greeting
refuses "" anonymous stentor --user root:changed --command-timeout 2s get greeting

step "Authentication can't be turned off while the password is configured"
refuses "initial-root-password-file" app stentor --user root:changed auth disable
k delete pod stentor-0
poll 120 has_value greeting secret app stentor-0.stentor-headless --user root:changed
helm -n db uninstall stentor

step "A subchart under another name runs with TLS only between members"
mkdir -p parent/charts
cp --recursive --dereference "$chart" parent/charts
echo "{apiVersion: v2, name: parent, version: 1.0.0,
    dependencies: [{name: stentor, version: $version, condition: stentor.enabled}]}" >parent/Chart.yaml
stentorctl cert member store '*.store-headless.db.svc.cluster.local'
k create secret generic store-tls --from-file certs/store
cat >parent/values.yaml <<END
global: {imageRegistry: registry.example}
stentor:
  enabled: true
  fullnameOverride: store
  image: {registry: unreachable.example, repository: stentor}
  replicas: 1
  tls: {clients: false}
  auth: {rootPassword: {secret: stentor-auth}}
  backups: {enabled: false}
  networkPolicy: {enabled: true}
  extraEnvVars: [{name: STENTOR_MAX_TXN_OPS, value: "7"}]
END
[[ $(helm template product parent --set stentor.enabled=false) != *kind:* ]] || fail "the subchart can't be disabled"
deploy() { helm -n db template product parent "$@" | k apply -f -; }
store() { stentorctl --user root --password-file password --endpoints "$1.db.svc:2379" "${@:2}"; }
deploy
poll 120 store store put greeting plain
grep -qz STENTOR_MAX_TXN_OPS=7 "/proc/$(pid_of store-0)/environ" || fail "the variable is missing"

step "The console opens without TLS"
eval "$(section docs/guides/kubernetes.md "Open the console" | sed s,service/stentor,service/store,)" >/dev/null &
serves_console http://localhost:8379/ui --header 'Origin: http://localhost:8379'

step "New pods form no cluster while the only member is down, and are added with root's password once it is back"
frozen=$(pid_of store-0)
kill -STOP "$frozen"
deploy --set stentor.replicas=3
# With the others' names in DNS, the pods know that each other is new, and wait only for the first.
waits_for_first() { k logs "$1" | grep '"reason":"store-0: [^;]*"'; }
for pod in store-{1,2}; do poll 120 waits_for_first "$pod"; done
for pod in store-{1,2}; do ! has_logged "$pod" "ready to serve" || fail "$pod serves without the first member"; done
k delete pod store-0 --grace-period 1
for pod in store-{0..2}; do poll 180 has_value greeting plain store "$pod.store-headless"; done
