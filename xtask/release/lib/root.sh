#!/usr/bin/env bash
# Prints the path of a minimal Debian 12 with systemd, for machines.sh. Installs it the first time, which needs root.
set -euo pipefail

root=${XDG_CACHE_HOME:-$HOME/.cache}/stentor/debian-12
if [[ ! -d $root ]]; then
    rm -rf --one-file-system "$root.partial"
    mkdir -p "$root.partial"
    unshare --mount debootstrap --variant=minbase \
        --include=systemd,systemd-sysv,dbus,iproute2,procps,curl,ca-certificates,sudo,less,jq,openssh-server \
        bookworm "$root.partial" >&2
    # The machines have no internet, and the guide to production installs Prometheus.
    chroot "$root.partial" sh -c 'apt-get update && apt-get install --yes --download-only --no-install-recommends prometheus' >&2
    mv "$root.partial" "$root"
fi
echo "$root"
