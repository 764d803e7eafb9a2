# Makes kubeadm's pod `etcd` run Stentor, with the same flags. See docs/guides/control-plane.md.
- {op: replace, path: /spec/containers/0/image, value: "stentor:0.1.0"}
# On Docker Hub, this name isn't ours.
- {op: add, path: /spec/containers/0/imagePullPolicy, value: Never}
- {op: replace, path: /spec/containers/0/command/0, value: stentor}
# kubeadm's keys and data directory belong to root.
- {op: add, path: /spec/containers/0/securityContext, value: {runAsUser: 0, runAsGroup: 0}}
# kubeadm allows four minutes. Rebuilding the key index of a large store, or receiving one, can take longer on a slow disk.
- {op: replace, path: /spec/containers/0/startupProbe/failureThreshold, value: 360}
