{{- $c := list . "node" }}
{{- $kubelet := clean .Values.node.kubeletDir }}
{{- $plugin := print $kubelet "/plugins/" .Values.driverName -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-node
  labels: {{- include "csi.labels" $c | nindent 4 }}
spec:
  # A new pod interrupts all mounts of its node. Drain the node, and then delete the pod.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: {{- include "csi.labels" $c | nindent 6 }}
  template:
    metadata:
      labels: {{- include "csi.labels" $c | nindent 8 }}
    spec:
      {{- include "csi.pod" $c | nindent 6 }}
      automountServiceAccountToken: false
      # A repair must see which containers have a volume read-only. The node's first process reaps what a crashed mount leaves.
      hostPID: true
      priorityClassName: system-node-critical
      # The mounts store their buffered writes.
      terminationGracePeriodSeconds: 120
      securityContext: { runAsUser: 0, runAsGroup: 0 }
      containers:
        # It has no liveness probe: a restart would end all mounts.
        - {{- include "csi.driver" $c | nindent 10 }}
            - { name: pods, mountPath: {{ print $kubelet "/pods" | quote }}, mountPropagation: Bidirectional }
            - { name: run, mountPath: /run }
            - { name: fuse, mountPath: /dev/fuse }
          securityContext: { privileged: true, readOnlyRootFilesystem: true }
          resources: { requests: {{ toJson .Values.node.requests }} }
        - name: csi-node-driver-registrar
          image: {{ quote .Values.sidecars.registrar }}
          args: [--csi-address=/csi/csi.sock, {{ print "--kubelet-registration-path=" $plugin "/csi.sock" | quote }}]
          # With SELinux, only a privileged container reaches the socket of another one.
          securityContext: { privileged: true }
          resources: { requests: { cpu: 10m, memory: 32Mi } }
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: registration, mountPath: /registration }
      volumes:
        - { name: socket, hostPath: { path: {{ quote $plugin }}, type: DirectoryOrCreate } }
        - { name: pods, hostPath: { path: {{ print $kubelet "/pods" | quote }}, type: Directory } }
        - { name: registration, hostPath: { path: {{ print $kubelet "/plugins_registry" | quote }}, type: Directory } }
        - { name: fuse, hostPath: { path: /dev/fuse, type: CharDevice } }
        - { name: run, emptyDir: {} }
        {{- include "csi.secret" $c | nindent 8 }}
