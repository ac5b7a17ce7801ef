# Three members of kvserver on Kubernetes; docs/how-to/deploy-a-cluster.md explains it.
#
#     kvserver token create --new | kubectl create secret generic kvserver-token --from-file=join.token=/dev/stdin
#     kubectl apply --filename examples/deploy/kubernetes.yaml
#
# These members take no backups by themselves. That guide shows how to take one.

# The client Service, which routes to ready members.
apiVersion: v1
kind: Service
metadata:
  name: kvserver
  labels: {app: kvserver}
spec:
  selector: {app: kvserver}
  ports:
    - {name: client, port: 2379}
---
# The headless Service for peer discovery: kvserver-0.kvserver-members and so on. A member is ready only once it has a
# quorum, so these names must resolve before that.
apiVersion: v1
kind: Service
metadata:
  name: kvserver-members
  labels: {app: kvserver}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: kvserver}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
# Node drains evict one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvserver
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: kvserver}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvserver
  labels: {app: kvserver}
spec:
  replicas: 3
  serviceName: kvserver-members
  # Start all pods together: the first alone would wait forever for a quorum.
  podManagementPolicy: Parallel
  # A rolling update replaces one member at a time, and waits until it is ready.
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels: {app: kvserver}
  template:
    metadata:
      labels: {app: kvserver}
    spec:
      # Otherwise there are variables such as KVSERVER_PORT, named after Services, which look like settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: kvserver}
      containers:
        - name: kvserver
          image: kvserver:0.17.0
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            # What /data/admin.env has, for "kubectl exec".
            - {name: ETCDCTL_ENDPOINTS, value: "https://127.0.0.1:2379"}
            - {name: ETCDCTL_CACERT, value: /data/member/cluster/members-ca.crt}
            - {name: ETCDCTL_CERT, value: /data/member/cluster/admin.crt}
            - {name: ETCDCTL_KEY, value: /data/member/cluster/admin.key}
          args:
            # The initial members. Leave this unchanged when you scale.
            - --join=kvserver-0.kvserver-members,kvserver-1.kvserver-members,kvserver-2.kvserver-members
            - --token-file=/token/join.token
            - --name=$(POD)
            - --initial-advertise-peer-urls=https://$(POD).kvserver-members:2380
            - --tls-san=kvserver,kvserver.$(NAMESPACE),kvserver.$(NAMESPACE).svc
            # Probes have no certificate. This plaintext port serves only health checks and metrics.
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --auto-compaction-retention=1h
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # /livez does not need a quorum, because a restart would not restore one. A starting member answers no probe
          # until it has a quorum, so the startup probe allows a day.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            failureThreshold: 17280
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: token, mountPath: /token, readOnly: true}
      volumes:
        - name: token
          secret: {secretName: kvserver-token}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
