# Uploads each member's snapshots, encrypted, with the rclone configuration in the secret stentor-offsite.
# Add these values to your own: see "Backups" in docs/guides/kubernetes.md.
extraContainers:
  - name: offsite
    # The member's pod isn't ready without this image, so copy it to the registry that has Stentor's.
    image: rclone/rclone:1.73.3
    command:
      - sh
      - -c
      # A failed upload must not end the container, which would take the member out of its service.
      - |
        trap 'exit 0' TERM
        while true; do
          rclone --config /etc/offsite/offsite.conf copy --immutable --include '/*.snap' /var/backups/stentor offsite: &
          wait
          sleep 600 &
          wait
        done
    resources:
      requests: {cpu: 10m, memory: 128Mi}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {drop: [ALL]}
    volumeMounts:
      - {name: backups, mountPath: /var/backups/stentor, readOnly: true}
      - {name: offsite, mountPath: /etc/offsite, readOnly: true}
extraVolumes:
  - name: offsite
    # Optional, so that a missing secret doesn't keep the member from starting.
    secret: {secretName: stentor-offsite, defaultMode: 0440, optional: true}
