# The manifest of version 0.2.0. Today's must apply over it.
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
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: etcd
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: etcd }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
  labels: { app: etcd }
spec:
  serviceName: etcd-members
  # More members need `etcdctl member add` first, and a longer --initial-cluster.
  replicas: 3
  # One after the other, the first member would wait for a majority for ever.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: etcd }
  template:
    metadata:
      labels: { app: etcd }
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: { app: etcd }
      containers:
        - name: etcd
          image: registry.example/kelson/etcd:v3.7.5
          env:
            - name: NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
          command:
            - /usr/local/bin/etcd
            - --name=$(NAME)
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls=https://0.0.0.0:2379
            - --advertise-client-urls=https://$(NAME).etcd-members:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --initial-advertise-peer-urls=https://$(NAME).etcd-members:2380
            - --initial-cluster=etcd-0=https://etcd-0.etcd-members:2380,etcd-1=https://etcd-1.etcd-members:2380,etcd-2=https://etcd-2.etcd-members:2380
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
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
          # A member that receives all data, or takes over that of etcd, starts for minutes.
          startupProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 5
            failureThreshold: 360
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 10
            timeoutSeconds: 15
            failureThreshold: 8
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 5
            timeoutSeconds: 15
          resources:
            requests: { cpu: 100m, memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/etcd }
            - { name: server-tls, mountPath: /tls/server, readOnly: true }
            - { name: peer-tls, mountPath: /tls/peer, readOnly: true }
      volumes:
        - { name: server-tls, secret: { secretName: etcd-server } }
        - { name: peer-tls, secret: { secretName: etcd-peer } }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 8Gi }
