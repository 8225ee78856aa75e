# Three members of Kelson for programs in the same Kubernetes cluster, at https://etcd:2379.
# Set the image, make the two Secrets as ../helm/kelson/README.md says, then: kubectl apply -f statefulset.yaml
# Running members without TLS need `etcdctl member update` first.
# Rendered from that chart by `KELSON_BLESS=1 cargo test -p kelson-tests chart::`
---
# Source: kelson/templates/disruption-budget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: etcd
  labels: { app: etcd }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: etcd }

---
# Source: kelson/templates/statefulset.yaml
# The list of members is not in the pod template, so that a new list restarts no pod. Only a member without data needs it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: etcd-members
  labels: { app: etcd }
data:
  ETCD_INITIAL_CLUSTER: etcd-0=https://etcd-0.etcd-members:2380,etcd-1=https://etcd-1.etcd-members:2380,etcd-2=https://etcd-2.etcd-members:2380
---
# Source: kelson/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: etcd
  labels: { app: etcd }
spec:
  selector: { app: etcd }
  ports:
    - { name: client, port: 2379 }
---
# Source: kelson/templates/services.yaml
# Gives each member a name, also before it is ready: the members need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: etcd-members
  labels: { app: etcd }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: etcd }
  ports:
    - { name: peer, port: 2380 }
    - { name: metrics, port: 2381 }

---
# Source: kelson/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
  labels: { app: etcd }
spec:
  serviceName: etcd-members
  # Each further member also needs an entry in the ConfigMap, and `kelson member add`.
  replicas: 3
  # One after the other, the first member would wait for a quorum for ever.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: etcd }
  template:
    metadata:
      labels: {"app":"etcd"}
    spec:
      # The variables of a Service named etcd would look like settings.
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      # Only the affinity has an effect on nodes without a zone.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: { app: etcd }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: etcd }
      containers:
        - name: etcd
          image: "registry.example/kelson/etcd:v3.7.5"
          imagePullPolicy: IfNotPresent
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 100m
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          envFrom:
            - configMapRef: { name: etcd-members }
          env:
            - name: NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          command:
            - /usr/local/bin/etcd
            - --name=$(NAME)
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls=https://0.0.0.0:2379
            # OpenSSL accepts a wildcard only before two or more labels.
            - --advertise-client-urls=https://$(NAME).etcd-members.$(NAMESPACE).svc:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --initial-advertise-peer-urls=https://$(NAME).etcd-members:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --cert-file=/tls/server/tls.crt
            - --key-file=/tls/server/tls.key
            - --trusted-ca-file=/tls/server/ca.crt
            - --client-cert-auth
            - --peer-cert-file=/tls/peer/tls.crt
            - --peer-key-file=/tls/peer/tls.key
            - --peer-trusted-ca-file=/tls/peer/ca.crt
            - --peer-client-cert-auth
            # The address of a pod changes, and only members have a certificate of this CA.
            - --peer-skip-client-san-verification
            # Without it, pods with empty volumes could found a second cluster.
            - --auto-heal
            - --auto-compaction-retention=1h
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
          startupProbe:
            httpGet: { path: /readyz, port: metrics }
            failureThreshold: 360
            periodSeconds: 5
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            failureThreshold: 8
            periodSeconds: 10
            timeoutSeconds: 15
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 5
            timeoutSeconds: 15
          volumeMounts:
            - { name: data, mountPath: /var/lib/etcd }
            - { name: server-tls, mountPath: /tls/server, readOnly: true }
            - { name: peer-tls, mountPath: /tls/peer, readOnly: true }
      volumes:
        - { name: server-tls, secret: { secretName: "etcd-server" } }
        - { name: peer-tls, secret: { secretName: "etcd-peer" } }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 8Gi }
