#!/usr/bin/env bash
# Installs, starts, upgrades, removes and purges the package on Debian 12 with systemd. Needs root.

# shellcheck disable=SC2317 # poll calls functions.
# shellcheck disable=SC2034
time_limit=600
# shellcheck source=xtask/release/lib/test.sh
source "$(dirname "$0")/../lib/test.sh"
# shellcheck source=xtask/release/lib/artifacts.sh
source "$repo/xtask/release/lib/artifacts.sh"
require lintian dpkg-deb
deb=$(echo "$artifacts"/stentor_*_"$arch".deb)

step "lintian"
lintian --fail-on error,warning "$deb"
if is_foreign; then
    step "not installed: the package is for another processor"
    exit
fi

# shellcheck source=xtask/release/lib/machines.sh
source "$repo/xtask/release/lib/machines.sh"
boot host
root=$tmp/machines/host/root
config=$root/etc/stentor/stentor.yml
cp "$deb" "$root/stentor.deb"
trap 'on host journalctl --unit stentor >journal.log; remove_groups' EXIT

apt() {
    on host apt-get --yes --quiet --reinstall --allow-downgrades "$@" >>apt.log 2>&1 || fail "apt-get $*"
}

property() {
    on host systemctl show --value --property "$1" stentor
}

# expect PROPERTY VALUE
expect() {
    [[ $(property "$1") == "$2" ]] || fail "$1 is $(property "$1"), not $2"
}

has_data() {
    has_value hello world on host stentorctl || fail "the data is lost"
}

has_backup() {
    compgen -G "$root/var/backups/stentor/*.snap"
}

step "installing starts nothing"
apt install /stentor.deb
expect ActiveState inactive
expect UnitFileState disabled
[[ -z $(ls -A "$root/var/lib/stentor") ]] || fail "there is data before the first start"
warnings=$(on host systemd-analyze verify --man=no stentor.service 2>&1) || fail "$warnings"
[[ -z $warnings ]] || fail "$warnings"
on host systemd-analyze security --threshold=20 stentor.service | tail -n 1

step "the server is ready when systemctl returns, and only for this machine"
on host systemctl enable --now stentor
[[ $(on host ss --no-header --listening --tcp --numeric src 127.0.0.1:2379) ]] || fail "it doesn't listen yet"
[[ $(on host ss --no-header --listening --tcp --processes not src 127.0.0.1 and not src '[::1]') != *stentor* ]] ||
    fail "it listens on the network"
on host stentorctl put hello world
[[ $(stat --format %a:%u "$root/var/lib/stentor/data") == "700:$(on host id -u stentor)" ]] || fail "others can read the data"

step "the settings that the configuration suggests work, also if the directory for backups is lost"
sed -i -E '/cert-dir|initial-cluster|journal/! s/^#([a-z-]+: )/\1/' "$config"
cp "$config" edited.yml
rmdir "$root/var/backups/stentor"
on host systemctl restart stentor
poll 30 has_backup
on host stentorctl put audited yes
poll 30 grep audited "$root/var/log/stentor/audit.log"
[[ $(on host curl --silent --show-error localhost:2379/metrics) == *process_start_time_seconds* ]] || fail "/proc is hidden"

step "a reload keeps the process, and a crash restarts it"
pid=$(property MainPID)
on host systemctl reload stentor
has_data
expect MainPID "$pid"
on host kill -KILL "$pid"
poll 30 has_value hello world on host stentorctl

step "an upgrade restarts the server, and keeps data and configuration"
dpkg-deb --raw-extract "$deb" next
sed -i '/^Version:/ s/$/+next/' next/DEBIAN/control
dpkg-deb -Znone --build next "$root/next.deb" >/dev/null
pid=$(property MainPID)
apt install /next.deb
expect ActiveState active
[[ $(property MainPID) != "$pid" ]] || fail "the old version still runs"
has_data
cmp edited.yml "$config"

step "an upgrade leaves the server running if it couldn't start again"
pid=$(property MainPID)
echo 'election-timeout: soon' >>"$config"
apt install /next.deb
expect MainPID "$pid"
cp edited.yml "$config"

step "an upgrade doesn't start a stopped server, and a reboot does"
on host systemctl stop stentor
expect Result success
apt install /next.deb
expect ActiveState inactive
halt host
boot host
has_data

step "removing stops the server, and keeps the configuration"
apt remove stentor
! on host pgrep --exact stentor || fail "the server still runs"
cmp edited.yml "$config"

step "purging keeps data and backups"
apt purge stentor
[[ ! -e $config && ! -L $root/etc/systemd/system/multi-user.target.wants/stentor.service ]] || fail "files are left"
has_backup >/dev/null || fail "the backups are lost"
apt install /stentor.deb
on host systemctl start stentor
has_data
