# A three-node kvstore cluster with TLS, for any namespace. It needs the Secret kv-tls; see docs/operating/deploy/kubernetes.md.

# Gives each pod a DNS name, such as kv-0.kv.NAMESPACE.svc, that follows it to every new address. There is no virtual
# address, because clients find the leader themselves.
apiVersion: v1
kind: Service
metadata:
  name: kv
  labels:
    app.kubernetes.io/name: kvstore
spec:
  clusterIP: None
  # A node is ready only when there is a leader, and the nodes need each other's names to elect one.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: kvstore
  ports:
    - name: kvstore
      port: 9001
---
# Makes `kubectl drain` evict one node at a time, and only while all the others are ready.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kv
  labels:
    app.kubernetes.io/name: kvstore
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: kvstore
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kv
  labels:
    app.kubernetes.io/name: kvstore
spec:
  # Changing this number does not change the cluster's members. Follow the procedures for scaling.
  replicas: 3
  serviceName: kv
  # The default, OrderedReady, creates kv-1 only when kv-0 is ready, but kv-0 cannot elect a leader alone. The first
  # start, and every start after a full stop, would deadlock. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # With Delete, scaling to 0 for a full stop would erase the data.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: kvstore
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kvstore
    spec:
      # A node never calls the Kubernetes API, and finds its peers through DNS.
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        # Lets the node write to its volume and read the Secret.
        fsGroup: 65532
        # The default, Always, would make the node's private files accessible to the group at every start.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        # Pods share a machine only if there are too few, as on a laptop or during a drain, and they stay there
        # afterwards. In production, add `minDomains: 3` to forbid that.
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          # Do not count machines that the pods cannot use, such as those of the control plane.
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: kvstore
        # Only a preference, because DoNotSchedule excludes every machine that has no zone label.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: kvstore
      containers:
        - name: kvstore
          image: kvstore
          imagePullPolicy: IfNotPresent
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # The pod kv-0 is node 1, kv-1 is node 2, and so on.
            - name: KVSTORE_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: KVSTORE_NODE_HOST
              value: 0.0.0.0
            - name: KVSTORE_NODE_PORT
              value: "9001"
            # Clients are redirected to this name, so it must resolve in every namespace. The pods' DNS search list
            # supplies the cluster's domain, which is not always cluster.local.
            - name: KVSTORE_NODE_ADVERTISE
              value: $(KVSTORE_NODE_ID).kv.$(NAMESPACE).svc:9001
            # A cluster is bootstrapped only if all three of these nodes have empty volumes. Leave the list as it is
            # when you scale: further pods join through it.
            - name: KVSTORE_NODE_PEERS
              value: 1=kv-0.kv.$(NAMESPACE).svc:9001,2=kv-1.kv.$(NAMESPACE).svc:9001,3=kv-2.kv.$(NAMESPACE).svc:9001
            # A subdirectory, because the volume's root belongs to root and may contain lost+found.
            - name: KVSTORE_NODE_DATA_DIR
              value: /var/lib/kvstore/data
            # The node picks node-ID.pem from this directory.
            - name: KVSTORE_NODE_TLS
              value: /etc/kvstore/tls
            # Probes and metrics, without a client certificate.
            - name: KVSTORE_NODE_HTTP
              value: 0.0.0.0:9101
            # For `kubectl exec kv-0 -- kv_client status`. The node ignores these two.
            - name: KVSTORE_ENDPOINTS
              value: kv-0.kv.$(NAMESPACE).svc:9001,kv-1.kv.$(NAMESPACE).svc:9001,kv-2.kv.$(NAMESPACE).svc:9001
            - name: KVSTORE_TLS
              value: /etc/kvstore/tls/admin.pem
          ports:
            - name: kvstore
              containerPort: 9001
            - name: kvstore-http
              containerPort: 9101
          # /livez needs no leader, and succeeds while the node loads its data, so there is no startup probe. A restart
          # does not speed up a slow disk, so the node may be unresponsive for a minute.
          livenessProbe:
            httpGet:
              path: /livez
              port: kvstore-http
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # /readyz succeeds when the node has a leader and has caught up.
          readinessProbe:
            httpGet:
              path: /readyz
              port: kvstore-http
            # Each DNS cache may serve a replaced pod's old address, or no address, for 30 seconds. The leader may find
            # the new pod long before other peers and clients do, and the next pod must not stop until they have. The
            # node serves requests during this delay.
            # minReadySeconds is no substitute: drains ignore it, and so do many releases under the Parallel policy.
            initialDelaySeconds: 40
            periodSeconds: 5
            timeoutSeconds: 5
          # The nodes derive their quota from the memory limit: 1Gi stores 288 MiB. Raise the request and the limit together.
          # There is no CPU limit, because throttling would pause the event loop and with it the heartbeats.
          resources:
            requests:
              cpu: 500m
              memory: 1Gi
            limits:
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          # Shows the reason for a failed start in `kubectl describe pod`.
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: data
              mountPath: /var/lib/kvstore
            # Without subPath, so that renewed certificates and the revocation list reach running pods.
            - name: tls
              mountPath: /etc/kvstore/tls
              readOnly: true
      volumes:
        - name: tls
          secret:
            secretName: kv-tls
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 8Gi
