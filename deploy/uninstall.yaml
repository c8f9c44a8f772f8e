# Removes Meshwork's links, routes, rules and files from every node. Pods lose their network. Apply it after
# `kubectl delete -f meshwork.yaml`. Once the DaemonSet is ready, delete this manifest too, or it will keep purging nodes.
#
# The Secrets and ConfigMaps are listed so that they are deleted with it. Helm keeps them, and a reinstall would wait for the old ring.
apiVersion: v1
kind: Secret
metadata: { name: meshwork, namespace: kube-system }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: meshwork-ring, namespace: kube-system }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: meshwork-addresses, namespace: kube-system }
---
apiVersion: v1
kind: Secret
metadata: { name: meshwork-issuer, namespace: kube-system }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: meshwork-trust, namespace: kube-system }
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: meshwork-uninstall, namespace: kube-system }
spec:
  selector: { matchLabels: { app.kubernetes.io/name: meshwork-uninstall } }
  updateStrategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 100% } }
  template:
    metadata: { labels: { app.kubernetes.io/name: meshwork-uninstall } }
    spec:
      hostNetwork: true
      priorityClassName: system-node-critical
      enableServiceLinks: false
      terminationGracePeriodSeconds: 1
      tolerations: [{ operator: Exists }]
      nodeSelector: { kubernetes.io/os: linux }
      automountServiceAccountToken: false
      securityContext: { seLinuxOptions: { type: spc_t, level: s0 } }
      initContainers:
      # Both purges fail and are retried while mesh-npc or meshd is still running.
      - name: policies
        image: ghcr.io/meshwork/meshwork:0.1.0
        command: [/bin/mesh-npc, --purge, --socket=/host/run/meshwork/meshd.sock]
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: { type: RuntimeDefault }
          capabilities: { drop: [ALL], add: [NET_ADMIN] }
        volumeMounts: [{ name: run, mountPath: /host/run }]
      - name: links
        image: ghcr.io/meshwork/meshwork:0.1.0
        command: [/bin/meshd, --purge]
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: { type: RuntimeDefault }
          capabilities: { drop: [ALL], add: [NET_ADMIN, NET_RAW] }
        volumeMounts: [{ name: tun, mountPath: /dev/net/tun }, { name: xtables-lock, mountPath: /run/xtables.lock }]
      - name: files
        image: ghcr.io/meshwork/meshwork:0.1.0
        command: [/bin/mesh-cluster, uninstall, --state-dir=/host/lib/meshwork, --run-dir=/host/run/meshwork]
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: { type: RuntimeDefault }
          capabilities: { drop: [ALL], add: [DAC_OVERRIDE] }
        volumeMounts: &files
        - { name: plugins, mountPath: /opt/cni/bin }
        - { name: networks, mountPath: /etc/cni/net.d }
        - { name: state, mountPath: /host/lib }
        - { name: run, mountPath: /host/run }
      containers:
      - name: done
        image: ghcr.io/meshwork/meshwork:0.1.0
        command: [/bin/mesh-cluster, uninstall, --state-dir=/host/lib/meshwork, --run-dir=/host/run/meshwork, --stay]
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: { type: RuntimeDefault }
          capabilities: { drop: [ALL], add: [DAC_OVERRIDE] }
        volumeMounts: *files
      volumes:
      - { name: plugins, hostPath: { path: /opt/cni/bin } }
      - { name: networks, hostPath: { path: /etc/cni/net.d } }
      - { name: state, hostPath: { path: /var/lib } }
      - { name: run, hostPath: { path: /run } }
      - { name: xtables-lock, hostPath: { path: /run/xtables.lock, type: FileOrCreate } }
      - { name: tun, hostPath: { path: /dev/net/tun, type: CharDevice } }
