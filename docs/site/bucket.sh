# shellcheck shell=bash disable=SC2154
# An S3 server for guides/backups.md, and the checks of what that page promises.

snapshots=/var/backups/stentor
secret_value=a-secret-that-the-bucket-must-not-show

# Runs rclone as the owner of the bucket, who doesn't know the reader's password.
as_provider() {
    rclone --config /dev/null --s3-provider Other --s3-endpoint http://127.0.0.1:8333 \
        --s3-access-key-id reader --s3-secret-access-key secret "$@"
}

# Starts SeaweedFS with an empty bucket, and gives the reader its credentials.
start_bucket() {
    require rclone weed
    unset "${!AWS_@}" "${!RCLONE_@}"
    mkdir "$tmp/seaweedfs"
    AWS_ACCESS_KEY_ID=reader AWS_SECRET_ACCESS_KEY=secret weed server -ip 127.0.0.1 -dir "$tmp/seaweedfs" \
        -master.volumeSizeLimitMB 8 -volume.max 32 -volume.minFreeSpace 0 -filer.localSocket "$tmp/filer.sock" \
        -s3 -s3.localSocket "$tmp/s3.sock" &>"$tmp/seaweedfs.log" &
    poll 120 curl http://127.0.0.1:8333
    poll 60 as_provider mkdir :s3:stentor-backups
    run endpoint=http://127.0.0.1:8333 region=us-east-1 key=reader secret=secret
}

# Starts a member whose scheduled snapshot contains the secret.
serve_with_snapshot() {
    mount -t tmpfs tmpfs /var/backups
    serve --name m1 --data-dir /var/lib/stentor/data
    stentorctl put /app/password "$secret_value"
    stop_all
    serve --name m1 --data-dir /var/lib/stentor/data --snapshot-dir "$snapshots"
    poll 60 grep 'saved a scheduled snapshot' "$output"
    echo unfinished >"$snapshots/.1-1.part"
}

bucket_has_no_plain_text() {
    grep -qF "$secret_value" "$snapshots"/*.snap || fail "the search wouldn't find the secret even without encryption"
    as_provider copy :s3:stentor-backups "$tmp/objects"
    local objects=("$tmp"/objects/*)
    [[ ${#objects[@]} == 1 && -s ${objects[0]} ]] || fail "expected one object, but found: ${objects[*]}"
    [[ ${objects[0]##*/} != *m1-* ]] || fail "the bucket shows the name of the snapshot"
    ! grep -F -e "$secret_value" -e /app/password "${objects[0]}" || fail "the bucket has plain text"
}

# Repeats the page's upload with a truncated snapshot, and then with an empty directory.
bucket_survives_local_loss() {
    local upload
    upload=$(sed -n "s|^\\$ \\(rclone .* $snapshots .*\\)|\\1|p" "$repo/docs/guides/backups.md")
    truncate --size 10 "$snapshots"/*.snap
    ! run "$upload" &>"$tmp/upload.log" || fail "the upload has accepted a changed snapshot"
    find "$snapshots" -mindepth 1 -delete
    run "$upload"
    as_provider check --quiet --download :s3:stentor-backups "$tmp/objects" || fail "the bucket has changed"
}

# lose_all_but FILE: moves the reader to a machine without data, snapshots, variables or other files.
lose_all_but() {
    stop_all
    another_machine
    mount -t tmpfs tmpfs /var/backups
    find "$tmp/home" -mindepth 1 ! -name "$1" -delete
}

secret_is_restored() {
    [[ $(stentorctl get /app/password --print-value-only) == "$secret_value" ]] || fail "the secret wasn't restored"
}
