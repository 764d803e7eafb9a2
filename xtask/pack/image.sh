# shellcheck shell=bash disable=SC2154
# The part of xtask/pack/pack.sh that makes the OCI image: a layer with libraries of Debian 12, and one with Stentor.

max_image_bytes=40000000

# Downloads packages with their security updates, apart from the state of this machine's apt.
download_packages() {
    local key=/usr/share/keyrings/debian-archive-keyring.gpg
    [[ -f $key ]] || fail "the image needs the package debian-archive-keyring"
    mkdir -p "$work/apt/lists/partial"
    cat >"$work/apt/sources.list" <<END
deb [signed-by=$key] http://deb.debian.org/debian bookworm main
deb [signed-by=$key] http://deb.debian.org/debian-security bookworm-security main
END
    local apt=(apt-get -qq -o "Dir::State=$work/apt" -o Dir::State::Status=/dev/null -o "Dir::Cache=$work/apt"
        -o "Dir::Etc::SourceList=$work/apt/sources.list" -o Dir::Etc::SourceParts=- -o "APT::Architecture=$arch"
        -o "APT::Architectures=$arch" -o "APT::Sandbox::User=$(id -un)" -o Acquire::Languages=none)
    "${apt[@]}" update --error-on=any
    (cd "$work/apt" && "${apt[@]}" download "$@")
}

# fill_base DIRECTORY
fill_base() {
    local deb all=$work/packages
    download_packages base-files ca-certificates gcc-12-base libc6 libgcc-s1 libstdc++6
    mkdir -p "$1"/{etc/ssl/certs,var/lib/dpkg/status.d}
    for deb in "$work"/apt/*.deb; do
        dpkg-deb --extract "$deb" "$all"
        # Scanners find the versions of the packages here.
        dpkg-deb --field "$deb" >"$1/var/lib/dpkg/status.d/$(dpkg-deb --field "$deb" Package)"
    done
    (cd "$all" && find . \( -name 'ld-linux-*.so.*' -o -name 'lib[cm].so.6' -o -name libgcc_s.so.1 -o -name 'libstdc++.so.6*' \
        -o -name os-release -o -path './usr/share/doc/*/copyright' -o -path './usr/share/common-licenses/*' \) \
        ! -name '*.py' -exec cp --no-dereference --parents -t "$1" {} +)
    awk 1 "$all"/usr/share/ca-certificates/mozilla/*.crt >"$1/etc/ssl/certs/ca-certificates.crt"
    printf '%s\n' root:x:0:0::/:/sbin/nologin stentor:x:65532:65532::/var/lib/stentor:/sbin/nologin >"$1/etc/passwd"
    printf '%s\n' root:x:0: stentor:x:65532: >"$1/etc/group"
    echo 'hosts: files dns' >"$1/etc/nsswitch.conf"
}

# pack_image FILE
pack_image() {
    local base=$work/base top=$work/top layout=$work/image layer bytes
    local image=$layout:$version label=org.opencontainers.image
    fill_base "$base"
    install -D -t "$top/usr/bin" "$files"/{stentor,stentorctl}
    install -D -m 644 -t "$top/usr/share/doc/stentor" "$files"/{LICENSE-*,sbom.cdx.json}
    make_tar --file "$base.tar" -C "$base" .
    make_tar --file "$top.tar" -C "$top" usr
    # A new volume gets the owner of its directory.
    install -d -m 700 "$top"/var/{lib,backups}/stentor
    tar --append --file "$top.tar" --mtime="$created" --numeric-owner --owner=65532 --group=65532 -C "$top" var/{lib,backups}/stentor

    umoci init --layout "$layout"
    umoci new --image "$image"
    for layer in "$base" "$top"; do
        umoci raw add-layer --image "$image" --history.created "$created" --history.created_by xtask/pack/pack.sh "$layer.tar"
    done
    # Every other way to name the data directory takes precedence over this variable.
    umoci config --image "$image" --no-history --created "$created" --os linux --architecture "$arch" \
        --config.user 65532:65532 --config.entrypoint stentor --config.env PATH=/usr/bin \
        --config.env ETCD_DATA_DIR=/var/lib/stentor/data --config.workingdir /var/lib/stentor \
        --config.volume /var/lib/stentor --config.exposedports 2379/tcp --config.exposedports 2380/tcp \
        --config.label "$label.title=Stentor" --config.label "$label.version=$version" \
        --config.label "$label.licenses=Apache-2.0 OR MIT"
    umoci gc --layout "$layout"

    # containerd and Docker name the image by the first annotation, Podman by the second.
    jq --arg name "docker.io/library/stentor:$version" --arg arch "$arch" '.manifests[0] += {
        platform: {os: "linux", architecture: $arch},
        annotations: {"io.containerd.image.name": $name, "org.opencontainers.image.ref.name": $name}}' \
        "$layout/index.json" >"$work/index.json"
    mv "$work/index.json" "$layout"
    # Docker without containerd's store of images reads this file instead of the index.
    jq --arg name "stentor:$version" 'def path: "blobs/" + (.digest | sub(":"; "/"));
        [{Config: .config | path, RepoTags: [$name], Layers: .layers | map(path)}]' \
        "$layout/blobs/$(jq -r '.manifests[0].digest | sub(":"; "/")' "$layout/index.json")" >"$layout/manifest.json"
    make_tar --file "$1" --mode=u=rwX,go=rX -C "$layout" blobs index.json manifest.json oci-layout

    bytes=$(stat --format=%s "$1")
    ((bytes <= max_image_bytes)) || fail "the image has $bytes bytes, and may have $max_image_bytes"
}
