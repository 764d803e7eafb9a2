# shellcheck shell=bash disable=SC2154
# The part of xtask/pack/pack.sh that makes the Debian package.

# pack_debian DIRECTORY
pack_debian() {
    local root=$work/debian here=$repo/xtask/pack/debian
    local doc=$root/usr/share/doc/stentor maintainer
    # A tilde sorts a prerelease before its release.
    local revision=${version/-/'~'}-1

    install -D -t "$root/usr/bin" "$files"/{stentor,stentorctl}
    install -D -t "$root/DEBIAN" "$here"/{postinst,prerm,postrm}
    install -D -m 644 -t "$root/etc/stentor" "$files/stentor.yml"
    install -D -m 644 -t "$root/lib/systemd/system" "$files/stentor.service"
    install -D -m 644 -t "$root/usr/share/stentor" "$files"/monitoring/*
    install -D -m 644 -t "$root/usr/share/man/man1" "$files"/man/*
    install -D -m 644 -t "$root/usr/share/bash-completion/completions" "$files/completions/stentorctl"
    install -D -m 644 -t "$root/usr/share/zsh/vendor-completions" "$files/completions/_stentorctl"
    install -D -m 644 -t "$root/usr/share/fish/vendor_completions.d" "$files/completions/stentorctl.fish"
    install -D -m 644 "$here/lintian-overrides" "$root/usr/share/lintian/overrides/stentor"
    install -D -m 644 -t "$doc" "$files/sbom.cdx.json"
    cp "$files/CHANGELOG.md" "$doc/changelog"
    cp "$files/LICENSE-THIRD-PARTY" "$doc/copyright-third-party"
    cat - "$files/LICENSE-MIT" >"$doc/copyright" <<END
Stentor may be used under the Apache License 2.0, which is in
/usr/share/common-licenses/Apache-2.0, or under the MIT License below.
The licences of the libraries in it are in copyright-third-party.gz.

END
    maintainer=$(sed -n 's/^Maintainer: //p' "$here/control")
    printf 'stentor (%s) stable; urgency=medium\n\n  * New upstream release: see changelog.gz.\n\n -- %s  %s\n' \
        "$revision" "$maintainer" "$(date --utc --rfc-email --date="$created")" >"$doc/changelog.Debian"
    gzip -9 --no-name "$doc"/{changelog*,copyright-third-party,sbom.cdx.json} "$root"/usr/share/man/man1/*

    echo /etc/stentor/stentor.yml >"$root/DEBIAN/conffiles"
    (cd "$root" && find lib usr -type f | sort | xargs md5sum) >"$root/DEBIAN/md5sums"
    sed "s/@VERSION@/$revision/; s/@ARCH@/$arch/; s/@GLIBC@/$glibc/; s/@SIZE@/$(du -sk --apparent-size "$root" | cut -f 1)/" \
        "$here/control" >"$root/DEBIAN/control"
    dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$1" >/dev/null
}
